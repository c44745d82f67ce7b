//! Tests that the successor is elected only after the safety margin, unless the leader resigned.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::clock::TokioClock;
use crate::leadership::depose;
use crate::leadership::ext::LeadershipExt;
use crate::memory::Service;
use crate::worker::lead::work_and_resign;
use crate::{Candidate, Coordinator, Leadership, Loss};

const MARGIN: Duration = Duration::from_secs(10);

async fn lead(process: &Coordinator, election: &str) -> Leadership {
    process.elector(election).unwrap().campaign(Candidate::new("a").unwrap()).await.unwrap()
}

/// Returns the whole seconds from the call of `end` to the election of the successor.
async fn handover(end: impl AsyncFnOnce(Coordinator, Leadership)) -> Duration {
    let service = Service::builder().ttl(MARGIN * 100).clock(TokioClock::default()).build().unwrap();
    let (first, second) = (service.connect(), service.connect());
    let leadership = lead(&first, "e").await;
    let began = Instant::now();
    let successor = async {
        drop(lead(&second, "e").await);
        Duration::from_secs(began.elapsed().as_secs())
    };
    tokio::join!(end(first, leadership), successor).1
}

/// Each way in which the library gives up a leadership.
const LOSSES: [fn(&Leadership); 5] = [
    |leadership| leadership.restart_watchdog(Duration::ZERO),
    |leadership| leadership.stall(Duration::ZERO),
    |leadership| depose(leadership),
    |leadership| leadership.claim.session.end(Loss::Unproven),
    |leadership| leadership.claim.session.end(Loss::SessionExpired),
];

#[tokio::test(start_paused = true)]
async fn the_margin_follows_a_loss_whatever_becomes_of_the_coordinator() {
    for (index, lose) in LOSSES.into_iter().enumerate() {
        for fate in ["kept", "closed", "dropped"] {
            let took = handover(async |process, leadership| {
                lose(&leadership);
                drop(leadership);
                match fate {
                    "kept" => sleep(MARGIN * 2).await,
                    "closed" => process.close().await.unwrap(),
                    _ => drop(process),
                }
            });
            assert_eq!(took.await, MARGIN, "loss {index}, {fate}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_margin_follows_a_close_during_the_work() {
    let took = handover(async |process, leadership| {
        let elector = process.elector("e").unwrap();
        let work = work_and_resign(&*elector, None, leadership, |_| pending::<()>(), |()| false);
        tokio::join!(work, process.close()).1.unwrap();
    });
    assert_eq!(took.await, MARGIN);
}

#[tokio::test(start_paused = true)]
async fn no_margin_applies_to_a_resignation_or_to_a_close_long_after_a_loss() {
    let took = handover(async |process, leadership| {
        let stalled = lead(&process, "other").await;
        stalled.stall(Duration::ZERO);
        leadership.resign().await.unwrap();
        sleep(MARGIN).await;
        drop(lead(&process, "third").await);
        let began = Instant::now();
        process.close().await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 0);
    });
    assert_eq!(took.await, Duration::ZERO);
}
