"""A gateway inside an application, where `Live` or the Django app starts and stops it.

`hosted` forwards calls from other threads and loops to the gateway's loop. `framework_views` is the
interface through which Flask's and Django's synchronous views call runs on that gateway.
"""
