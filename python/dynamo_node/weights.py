"""Tells models with one name apart, so that they do not share blocks."""

import hashlib
from pathlib import Path


def weights(model: str, revision: str | None) -> str:
    """A digest of samples from the weight files of a path, or of a repository in the hub's cache."""
    digest, path = hashlib.sha256(), Path(model)
    if not path.exists():
        import huggingface_hub  # type: ignore[import-not-found]

        config = huggingface_hub.try_to_load_from_cache(model, "config.json", revision=revision)
        path = Path(config).parent if isinstance(config, str) else path
    files = [path] if path.is_file() else sorted(path.glob("*.safetensors")) or sorted(path.glob("*model*.bin"))
    for file in files:
        size = file.stat().st_size
        with file.open("rb", buffering=0) as opened:
            for sample in range(256):
                opened.seek(size * sample // 256)
                digest.update(opened.read(256))
    return digest.hexdigest() if files else f"{model}@{revision}"
