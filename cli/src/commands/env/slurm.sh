#!/bin/sh
# From `hfcache env --slurm`: one script for Prolog, TaskProlog and Epilog in slurm.conf, and for hooks.d of Enroot.
PATH=/usr/sbin:/usr/bin:/sbin:/bin
program="@PROGRAM@" mount="@MOUNT@"

is_locked() { [ -n "${HFCACHE_LOCK-}${SLURM_HFCACHE_LOCK-}" ]; }

# Keeps a job away from the Hub if the program cannot do that, unless the job has chosen another cache.
refuse() {
  case ${HF_HUB_CACHE-} in
    "$mount"/* | "@NOWHERE@"/*) ;;
    *) [ -z "${HF_HUB_CACHE-}" ] || is_locked || return 0; echo "export HF_HUB_CACHE=@NOWHERE@/hub" ;;
  esac
  case ${HF_ENDPOINT-} in
    "" | "@FAILED@"*) ;;
    *) printf 'export HFCACHE_SAVED_HF_ENDPOINT=%s\n' "$HF_ENDPOINT" ;;
  esac
  printf 'export %s=@NO_ANSWER@\n' HF_ENDPOINT APPTAINERENV_HF_ENDPOINT
}

# Exports nothing if the job has chosen another cache. Fails, with variables that refuse, if the cache does not work.
variables() {
  printed=$(timeout -s KILL 60 "$program" env --mount "$mount" --shell slurm)
  status=$?
  if [ -n "$printed" ]; then printf '%s\n' "$printed"; elif [ $status != 0 ]; then refuse; fi
  return $status
}

# Only hooks have this variable. A job also passes SLURM_SCRIPT_CONTEXT on to them.
[ -z "${ENROOT_MOUNTS-}" ] || SLURM_SCRIPT_CONTEXT=enroot

case ${SLURM_SCRIPT_CONTEXT-} in
  prolog_slurmd)
    # After a reboot, the cache may need a moment. The job starts in any case: a failed prolog would drain the node.
    # shellcheck disable=SC2016
    timeout -s KILL 60 sh -c 'until [ -d "$1" ]; do sleep 1; done' sh "$mount/hub"
    ;;
  prolog_task)
    # Slurm applies these lines to the environment of the task. The task starts in any case, because it may need no models.
    if [ -x "$program" ]; then
      variables
    elif [ "${HFCACHE_CONTAINER-}" = own-cache ] && ! is_locked; then
      # Take back what the task has inherited from an earlier step of its job.
      for name in ${HFCACHE_VARIABLES-}; do
        case $(eval "echo \"\${$name-}\"") in
          "$mount"/* | */-/mounted* | http://0.0.0.0:* | [0-9]* | "@NOWHERE@"* | "@FAILED@"*) echo "unset $name" ;;
        esac
      done
    elif [ -z "${HF_HUB_CACHE-}" ] || [ ! -d "$mount/hub" ]; then
      # Otherwise, the hook for Enroot or an earlier step has set the variables. Those of a failure tell its reason.
      case ${HF_ENDPOINT-} in "@FAILED@"*) ;; *) refuse ;; esac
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
    lines='' options=x-create=dir,rbind,nofail
    if [ -z "${ENROOT_UNSHARE_NET-}" ] && ! grep -Eq '^HF_(HOME|HUB_CACHE)=' "$ENROOT_ENVIRON"; then
      lines=$(variables) || options=''
    fi
    if ! printf '%s\n' "$lines" | sed -n 's/^export //p' | grep . >>"$ENROOT_ENVIRON"; then
      echo HFCACHE_CONTAINER=own-cache >>"$ENROOT_ENVIRON"
    elif [ -n "$options" ]; then
      echo "$mount $mount none $options" >>"$ENROOT_MOUNTS"
    fi
    ;;
esac
exit 0
