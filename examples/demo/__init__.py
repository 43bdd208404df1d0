"""A server with live sessions, and a page that shows how streams recover from failures."""
