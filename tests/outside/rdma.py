"""Runs the RDMA tests in a virtual machine with Soft-RoCE. usage: rdma.py DYNAMO_NODE CACHE TRANSFER_TESTS [TEST...]

The machine boots Debian's kernel under emulation, sees this one's files read-only, and has no other network.
The last line is `N passed, N failed, N skipped`.
"""

import lzma
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

BINARY, CACHE, TRANSFER_TESTS, *CHOSEN = sys.argv[1:]
MODULES = "virtio_pci 9pnet_virtio 9p crc32_generic ib_uverbs rdma_rxe veth sch_netem"
# rxe0 and rxe1 are the ends of a cable, and rxe2 leads nowhere. Packets between two local addresses would go over
# loopback, so the rules that send them through the cable come before the local table.
NETWORK = """
ip link set lo up
echo 1 >/proc/sys/net/ipv4/conf/all/accept_local
ip link add veth0 mtu 9000 type veth peer name veth1 mtu 9000
ip link add veth2 type veth peer name veth3
ip link set veth3 up
ip rule add priority 100 table local
ip rule delete priority 0
plug() {
    ip address add "$2/24" dev "veth$1"
    ip link set "veth$1" up
    ip route add 10.77.0.0/24 dev "veth$1" table "5$1"
    ip rule add priority 50 from "$2" iif lo table "5$1"
    rdma link add "rxe$1" type rxe netdev "veth$1"
}
plug 0 10.77.0.1
plug 1 10.77.0.2
plug 2 10.78.0.1
"""


def output(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, **options).stdout


def kernel():
    """A folder with the newest kernel package unpacked."""
    folder = Path(CACHE, "kernel")
    if not (folder / "complete").exists():
        listed = output("apt-cache", "search", "--names-only", r"^linux-image-[0-9][-+.0-9deb]*-amd64-unsigned$", text=True)
        names = [line.split()[0] for line in listed.splitlines()] or sys.exit("no kernel package; run apt-get update")
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        output("apt-get", "download", "-qq", max(names, key=lambda it: [*map(int, re.findall(r"\d+", it))]), cwd=folder)
        [package] = folder.glob("*.deb")
        output("dpkg-deb", "--extract", package, folder)
        package.unlink()
        (folder / "complete").touch()
    return folder


def modules(folder):
    """Their bytes, each after those that it needs. One without a file is built in."""
    files, ordered = {it.name.split(".")[0].replace("-", "_"): it for it in folder.rglob("*.ko*")}, {}

    def add(name):
        if name in files and name not in ordered:
            code = files[name].read_bytes()
            code = lzma.decompress(code) if files[name].suffix == ".xz" else code
            for other in re.search(rb"\0depends=([^\0]*)", code)[1].decode().replace("-", "_").split(","):
                add(other)
            ordered[name] = code

    for name in MODULES.split():
        add(name)
    return ordered


def initrd(root, folder, script):
    loaded = modules(folder)
    for name, code in loaded.items():
        (root / f"{name}.ko").write_bytes(code)
    shutil.copy(shutil.which("busybox"), root)
    steps = [f"insmod /{name}.ko" for name in loaded]
    steps += ["mkdir /host", "mount -t 9p -o ro,trans=virtio,cache=loose,msize=262144 host /host"]
    steps += [f"mount -t {kind} none /host/{at}" for kind, at in (("proc", "proc"), ("sysfs", "sys"), ("devtmpfs", "dev"), ("tmpfs", "run"))]
    steps += [f"chroot /host /bin/sh -ec {shlex.quote(script)}", "poweroff -f"]
    (root / "init").write_text("#!/busybox sh\n" + "".join(f"/busybox {step}\n" for step in steps))
    (root / "init").chmod(0o755)
    return output("busybox", "cpio", "-o", "-H", "newc", input="\n".join(it.name for it in root.iterdir()).encode(), cwd=root, stderr=subprocess.DEVNULL)


def main():
    nodes = [sys.executable, "-B", Path(__file__).resolve().with_name("rdma_nodes.py"), Path(BINARY).resolve(), *CHOSEN]
    runs = [[Path(TRANSFER_TESTS).resolve(), "--test-threads=1", "--color=never", *CHOSEN], nodes]
    script = f"export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/run TMPDIR=/run\nulimit -l unlimited\n{NETWORK}"
    script += "".join(f"{shlex.join(map(str, run))} || true\n" for run in runs)
    with tempfile.TemporaryDirectory() as scratch:
        folder, root, image = kernel(), Path(scratch, "root"), Path(scratch, "initrd")
        root.mkdir()
        image.write_bytes(initrd(root, folder, script))
        command = ["timeout", "3000", "qemu-system-x86_64", "-cpu", "max", "-smp", "2", "-m", "3G", "-nodefaults"]
        command += ["-display", "none", "-serial", "stdio", "-no-reboot", "-initrd", image]
        command += ["-kernel", next(folder.glob("boot/vmlinuz*")), "-append", "console=ttyS0 loglevel=1 panic=-1 mitigations=off"]
        command += ["-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"]
        counts = []
        for line in subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, errors="replace").stdout:
            if found := re.search(r"(\d+) passed[;,] (\d+) failed", line):
                counts.append((int(found[1]), int(found[2])))
            elif line.strip():
                print(line.rstrip(), flush=True)
    passed, failed = sum(it[0] for it in counts), sum(it[1] for it in counts) + len(runs) - len(counts)
    print(f"{passed} passed, {failed} failed, 0 skipped")
    return failed > 0


sys.exit(main())
