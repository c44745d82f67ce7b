//! The elections of a crontab: `NAME.cron`, in which its hosts queue, and `NAME.cron.JOB` for each job.

/// Ends the name of the hosts' election.
pub(crate) const SUFFIX: &str = ".cron";

/// Begins the value of a host. Only the rest of that line is for people.
pub(crate) const MARK: &str = "crontab/1 ";

/// If `election` is named like a job of a crontab: the election of that crontab's hosts.
pub(crate) fn hosts_of(election: &str) -> Option<&str> {
    election.rsplit_once('.').map(|(hosts, _)| hosts).filter(|hosts| hosts.ends_with(SUFFIX))
}
