//! The names that batch systems have for a job. Pure.

/// How the record has a job that its batch system shows as `shown`, and also knows by an ID of its own.
pub fn job_with_id(shown: &str, id: &str) -> String {
    format!("{shown}={id}")
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Splits the job of an array task in Slurm into the name that it shows, the ID of the array, and that of the
/// task.
fn of_slurm(job: &str) -> Option<[&str; 3]> {
    let (shown, id) = job.split_once('=')?;
    let (array, index) = shown.split_once(['_', '+'])?;
    [array, index, id].into_iter().all(is_number).then_some([shown, array, id])
}

/// PBS and LSF show a task as `36[1]`, and its array as `36[]` or `36`. PBS also adds `.SERVER`.
fn of_others(job: &str) -> Option<Vec<String>> {
    let (short, server) = job.split_at(job.find('.').unwrap_or(job.len()));
    let (id, index) = short.strip_suffix(']').and_then(|task| task.split_once('[')).unwrap_or((short, "0"));
    let is_server = server.is_empty() || server[1..].starts_with(char::is_alphabetic);
    let array = if id == short { id.to_owned() } else { format!("{id}[]") };
    let names = vec![short.to_owned(), id.to_owned(), format!("{array}{server}"), array];
    (is_number(id) && is_number(index) && is_server).then_some(names)
}

pub(super) fn shown(job: &str) -> &str {
    of_slurm(job).map_or(job, |[shown, ..]| shown)
}

/// Whether a name means this job, or the array to which it belongs.
pub(super) fn is_called(job: &str, name: &str) -> bool {
    let digits = name.bytes().take_while(u8::is_ascii_digit).count();
    job == name
        || of_slurm(job).is_some_and(|names| names.contains(&name))
        || digits > 0
            && job.starts_with(&name[..digits])
            && of_others(job).is_some_and(|names| names.iter().any(|known| known == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_has_each_name_that_its_batch_system_shows() {
        for (job, names, others) in [
            ("36_1=37", "36_1 36 37", "36_2 3 1 36_"),
            ("36+1=37", "36+1 36 37", "36_1"),
            ("36[1].pbs1", "36[1].pbs1 36[1] 36[] 36[].pbs1 36", "36[2] 36.pbs2 3"),
            ("36.pbs1.example.org", "36", "36[] 360"),
            ("36[1]", "36[1] 36", "1"),
            ("2027_1", "2027_1", "2027"),
            ("1.5", "1.5", "1"),
            ("lr=3", "lr=3", "lr 3"),
        ] {
            assert!(names.split(' ').all(|name| is_called(job, name)), "{job}");
            assert!(!others.split(' ').any(|name| is_called(job, name)), "{job}");
        }
        assert_eq!(["36_1=37", "lr=3"].map(shown), ["36_1", "lr=3"]);
    }
}
