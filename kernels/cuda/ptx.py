"""Compiles src/pages.cu to src/pages.ptx, and checks that this assembles. Needs no GPU.

usage: ptx.py PACKAGES [--check]

PACKAGES is where pip has installed NVRTC and ptxas, which `./dev lint` does. With --check nothing is written.
"""

import ctypes
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCE = Path(__file__).parent / "src/pages.cu"
PTX = SOURCE.with_suffix(".ptx")
NVIDIA = Path(sys.argv[1], "nvidia")


def compiled() -> bytes:
    # NVRTC opens its built-in library by name, which works once that is loaded.
    libraries = [ctypes.CDLL(str(min(NVIDIA.glob(f"cuda_nvrtc/lib/{it}.so.*")))) for it in ("*builtins", "libnvrtc")]
    nvrtc, program, size = libraries[1], ctypes.c_void_p(), ctypes.c_size_t()
    nvrtc.nvrtcCreateProgram(ctypes.byref(program), SOURCE.read_bytes(), SOURCE.name.encode(), 0, None, None)
    failed = nvrtc.nvrtcCompileProgram(program, 1, (ctypes.c_char_p * 1)(b"--gpu-architecture=compute_70"))
    result = "nvrtcGetProgramLog" if failed else "nvrtcGetPTX"
    nvrtc[f"{result}Size"](program, ctypes.byref(size))
    text = ctypes.create_string_buffer(size.value)
    nvrtc[result](program, text)
    if failed:
        sys.exit(text.value.decode())
    return text.value.rstrip() + b"\n"


if "--check" not in sys.argv:
    PTX.write_bytes(compiled())
elif PTX.read_bytes() != compiled():
    sys.exit(f"{PTX} is not of {SOURCE.name}; run: python3 {__file__} {sys.argv[1]}")
for generation in (80, 86, 89, 90, 100):
    with tempfile.NamedTemporaryFile() as output:
        subprocess.run([NVIDIA / "cuda_nvcc/bin/ptxas", f"-arch=sm_{generation}", "-o", output.name, PTX], check=True)
