"""Starts agent servers, and bundles their pages."""

import os
import subprocess
import sys
from pathlib import Path

from tests.integration.followers import NODE, PROGRAMS
from tests.support.servers import serve_command

EXAMPLE = Path(__file__).parents[2] / "examples" / "ai_sdk_chat"
NO_TELEMETRY = {
    "LANGCHAIN_TRACING_V2": "false",
    "LANGSMITH_TRACING": "false",
    "LANGSMITH_TRACING_V2": "false",
    "OTEL_SDK_DISABLED": "true",
    "PYDANTIC_AI_NO_BANNER": "1",
}


def serve(app, *options, alive="/healthz", **env):
    command = "-m uvicorn --port 0 --no-access-log --http tidegate.stream:DetachProtocol"
    arguments = *command.split(), *options, app
    return serve_command(sys.executable, *arguments, alive=alive, env=NO_TELEMETRY | env)


def bundle(entry, output):
    """Bundle a page's script with the packages of tests/interop."""
    modules = PROGRAMS / "node_modules"
    options = "--bundle", "--minify", "--format=esm", "--jsx=automatic", "--log-level=error"
    subprocess.run(
        [modules / ".bin/esbuild", entry, *options, f"--outfile={output}"],
        env=os.environ | {"NODE_PATH": str(modules), "PATH": str(NODE.parent)},
        check=True,
        timeout=90,
    )
