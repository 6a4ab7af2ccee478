"""Everything around a compiled program: data, models, training, checkpoints, CLI."""


def __getattr__(name: str) -> object:
    """Imports a module that has public names, on its first use (PEP 562)."""
    import importlib

    if name not in ("devices", "failures"):
        raise AttributeError(f"module `{__name__}` has no attribute `{name}`")
    return importlib.import_module(f"{__name__}.{name}")
