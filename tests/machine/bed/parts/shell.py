"""An installed cluster for your own experiments."""

import subprocess


def install(bed):
    bed.start_installed()


def give_a_shell(bed):
    print(f"Log in with `ssh -F {bed.work}/ssh node1`, or node2, node3 or gpu. The machines end with this shell.")
    subprocess.run(["bash"])


STEPS = [install, give_a_shell]
