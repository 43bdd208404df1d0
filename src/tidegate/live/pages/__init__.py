"""The server's half of live blocks, for every framework. js/src/blocks/ is the browser's half.

`blocks` renders the markers, with a POST's values from `submissions` and the page's cost from
`timing`. A refresh must leave the application alone, so `requests` recognizes it, `session_changes`
decides whether it stores its session, and `refresh_warnings` reports what it has left out.
"""
