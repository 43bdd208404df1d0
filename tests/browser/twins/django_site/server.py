from tests.browser.twins import common

if common.SETUP["server"] in ("gunicorn", "uwsgi"):
    from django.core.wsgi import get_wsgi_application as get_application
elif common.IS_LIVE and common.SETUP["lifespan"]:
    from tidegate.django.asgi import get_asgi_application as get_application
else:
    from django.core.asgi import get_asgi_application as get_application

app = get_application()
common.add_signal_handler()
