//! Baselines of the machine: a durable append, a loopback round trip, and a commit on three logs. The
//! baselines of the servers are measured within each benchmark, on that benchmark's servers.

use bench::baseline::{Loopback, RawDisk};
use bench::suite::{Figure, Suite};
use testkit::WorkDir;

pub(crate) fn raw(suite: &mut Suite) {
    for (members, case) in [(1, "append and fdatasync"), (3, "committed by two of three")] {
        let figure = Figure::new("disk", case);
        let disk = async || {
            let dir = WorkDir::new("raw-")?;
            Ok((RawDisk::new(dir.path(), members)?, dir))
        };
        suite.measure(&figure, disk, async |(disk, _), iters| disk.commits(iters));
    }
    let figure = Figure::new("loopback", "round trip");
    suite.measure(&figure, async || Loopback::new(), async |loopback, iters| loopback.round_trips(iters));
}
