#!/bin/sh
# From `hfcache env --slurm`: one script for Prolog, TaskProlog and Epilog in slurm.conf, and for hooks.d of Enroot.
PATH=/usr/sbin:/usr/bin:/sbin:/bin
program="@PROGRAM@" mount="@MOUNT@"

# Exports nothing if the cache does not work here, or if the job has chosen another one.
variables() { timeout -s KILL 60 "$program" env --mount "$mount" --shell slurm; }

# Only hooks have this variable. A job also passes SLURM_SCRIPT_CONTEXT on to them.
[ -z "${ENROOT_MOUNTS-}" ] || SLURM_SCRIPT_CONTEXT=enroot

case ${SLURM_SCRIPT_CONTEXT-} in
  prolog_slurmd)
    # After a reboot, the cache may need a moment. The job starts in any case: a failed prolog would drain the node.
    # shellcheck disable=SC2016
    timeout -s KILL 60 sh -c 'until [ -d "$1" ]; do sleep 1; done' sh "$mount/hub"
    ;;
  prolog_task)
    # Slurm applies these lines to the environment of the task.
    if [ -x "$program" ]; then
      variables
    elif [ ! -d "$mount/hub" ]; then
      # This container has no cache, so take back what the task has inherited from an earlier step of its job.
      for name in ${HFCACHE_VARIABLES-}; do
        case $(eval "echo \"\${$name-}\"") in "$mount"/* | */-/mounted* | http://0.0.0.0:* | [0-9]*) echo "unset $name" ;; esac
      done
    fi
    ;;
  epilog_slurmd)
    # Without a running node of the cache, later jobs here would fail. A failed epilog drains the machine and affects no job.
    # It asks twice, because a node may be restarting, or may be writing its entry in /run/hfcache again.
    for pause in 0 4; do
      sleep $pause
      timeout -s KILL 30 "$program" status >/dev/null 2>&1
      [ $? = 3 ] || exit 0
    done
    exit 1
    ;;
  enroot)
    # Slurm runs TaskProlog inside the container, and ends the task if it is missing there.
    script=$(readlink -f "$0")
    echo "$script $script none x-create=file,bind,ro,nofail" >>"$ENROOT_MOUNTS"
    # An image that names its own cache may have models in it. Without the network, the node is out of reach.
    if [ -z "${ENROOT_UNSHARE_NET-}" ] && ! grep -Eq '^HF_(HOME|HUB_CACHE)=' "$ENROOT_ENVIRON" &&
      variables | sed -n 's/^export //p' | grep . >>"$ENROOT_ENVIRON"; then
      echo "$mount $mount none x-create=dir,rbind,nofail" >>"$ENROOT_MOUNTS"
    fi
    ;;
esac
exit 0
