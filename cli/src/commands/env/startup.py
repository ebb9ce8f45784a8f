def _use_hfcache() -> None:
    """From `hfcache env --python`: gives this process, and those that it starts, the shared Hugging Face cache."""
    import os
    import subprocess

    command = ["@PROGRAM@", "env", "--mount", "@MOUNT@", "--shell", "slurm"]
    try:
        # If the cache does not work, this only removes the variables that were set for a parent.
        run = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, timeout=60, check=False)
    except (OSError, subprocess.SubprocessError):
        return
    for line in run.stdout.splitlines():
        verb, _, rest = line.partition(b" ")
        name, _, value = rest.partition(b"=")
        if verb == b"export":
            os.environb[name] = value
        else:
            os.environb.pop(name, None)


_use_hfcache()
del _use_hfcache
