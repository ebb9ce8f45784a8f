//! Finds the job to which a thread of this machine belongs.

use hfcache_fuse::kernel::procfs::proc_text;
use hfcache_fuse::views::Job;

/// Threads that this process cannot see, such as those of other containers, count as one job.
pub fn job_of(thread: u32) -> Job {
    let read = |name: &str| proc_text(format!("/proc/{thread}/{name}")).unwrap_or_default();
    slurm_job(&read("cgroup")).map_or_else(|| Job::Process(process(&read("status")).unwrap_or(0)), Job::Slurm)
}

pub(super) fn slurm_job(cgroups: &str) -> Option<u64> {
    let mut of_slurm = cgroups.lines().filter(|line| line.contains("slurm"));
    of_slurm.find_map(|line| {
        let mut names = line.split('/').skip_while(|name| !name.contains("slurm")).skip(1);
        names.find_map(|name| name.strip_prefix("job_").map_or_else(|| sluid(name), |id| id.parse().ok()))
    })
}

/// Parses the unique ID of a job, `s` and 13 digits in base 32, after which Slurm names its group since
/// 26.05.
fn sluid(name: &str) -> Option<u64> {
    const DIGITS: &str = "0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    let mut digits = name.strip_prefix('s').filter(|digits| digits.len() == 13)?.chars();
    digits.try_fold(0, |id: u64, digit| Some(id << 5 | DIGITS.find(digit)? as u64))
}

pub(super) fn process(status: &str) -> Option<u32> {
    status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_found_in_both_versions_of_cgroups() {
        assert_eq!(slurm_job("0::/system.slice/slurmstepd.scope/job_81/step_0/user/task_3\n"), Some(81));
        assert_eq!(slurm_job("9:pids:/\n4:freezer:/slurm/uid_1000/job_7/step_batch\n"), Some(7));
        assert_eq!(slurm_job("0::/user.slice/job_5\n"), None);
        let unique =
            |name: &str| slurm_job(&format!("0::/system.slice/n1_slurmstepd.scope/{name}/step_0/user\n"));
        assert_eq!((unique("s0000000000010"), unique("system")), (Some(32), None));
        assert!(unique("sEKNKTV3WPV500").is_some_and(|id| Some(id) != unique("sEKNKTV3WPV501")));
        assert_eq!(process("Name:\tpython\nTgid:\t412\nPid:\t415\n"), Some(412));
    }
}
