import os

from tidegate import Gateway

gateway = Gateway(os.environ.get("BROKER_URL", "memory:"))
