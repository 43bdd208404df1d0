# The quick steps of `make check`, with the pinned tools that scripts/bootstrap.sh puts into .venv.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: import-rules
        name: import rules
        entry: .venv/bin/lint-imports --no-cache
        language: system
        files: ^(src/.*\.py|\.importlinter)$
        pass_filenames: false
      - id: generated-pages
        name: generated tables and API pages
        entry: .venv/bin/python -m scripts.reference --check
        language: system
        files: ^(src|docs|scripts/reference)/
        pass_filenames: false
