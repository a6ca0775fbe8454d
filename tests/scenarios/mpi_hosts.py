"""Network namespaces as the hosts of an OpenMPI job. The scenario connects them."""

import os
import subprocess
import sys
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def run(*command: str) -> None:
    subprocess.run(command, check=True)


def address(host: int) -> str:
    return f"10.88.0.{host + 1}"


def namespace(host: int) -> str:
    return f"dk{os.getpid()}-{host}"


def prepare() -> str:
    """Installs OpenMPI, and returns the path of the program."""
    run(str(ROOT / "scripts/setup"), "--mpi")
    return subprocess.check_output(["bash", "-c", f"source {ROOT}/scripts/lib.sh; distkv_bin demo"], text=True).strip()


def add_host(host: int) -> None:
    run("ip", "netns", "add", namespace(host))
    unittest.addModuleCleanup(run, "ip", "netns", "del", namespace(host))
    run("ip", "-n", namespace(host), "link", "set", "lo", "up")


def bring_up(host: int) -> None:
    """Configures the host's eth0."""
    run("ip", "-n", namespace(host), "addr", "add", f"{address(host)}/24", "dev", "eth0")
    run("ip", "-n", namespace(host), "link", "set", "eth0", "up")


def add_bridged_hosts(count: int) -> None:
    """Adds hosts that a bridge connects, which has the next namespace."""
    add_host(count)
    switch = ["ip", "-n", namespace(count), "link"]
    run(*switch, "add", "bridge0", "up", "type", "bridge")
    for host in range(count):
        add_host(host)
        run(*switch, "add", f"port{host}", "type", "veth", "peer", "name", "eth0", "netns", namespace(host))
        run(*switch, "set", f"port{host}", "master", "bridge0", "up")
        bring_up(host)


def write_script(path: Path, text: str) -> None:
    path.write_text(f"#!/bin/sh -e\n{text}\n")
    path.chmod(0o755)


def mpirun(work: Path, slots: list[int]) -> list[str]:
    """The start of a command that runs on host 0 and starts `slots[host]` ranks on each host."""
    # OpenMPI runs this instead of ssh. Without a mount namespace per host, all ranks would share memory.
    enter = f"nsenter --net=/run/netns/dk{os.getpid()}-$((host - 1)) unshare -m"
    # Daemons that share a session directory overwrite each other's files and crash.
    session = f"export OMPI_MCA_orte_tmpdir_base={work}/session-$host"
    write_script(work / "agent", f'host=${{1##*.}}; shift\n{session}\nexec {enter} sh -c "$*"')
    hosts = ",".join(f"{address(host)}:{count}" for host, count in enumerate(slots))
    command = ["nsenter", f"--net=/run/netns/{namespace(0)}", "mpirun.openmpi", "--allow-run-as-root"]
    return [*command, "--mca", "plm_rsh_agent", str(work / "agent"), "--bind-to", "none", "--host", hosts]


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("network namespaces need root: run this as root")
    unittest.main(buffer=True)
