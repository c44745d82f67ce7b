//! Observers of a queue on the memory backend, in paused time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;

use crate::clock::TokioClock;
use crate::memory::{self, Service};
use crate::{Candidate, Operation, Result};

fn service() -> Result<Service> {
    Service::builder().clock(TokioClock::new()).build()
}

#[tokio::test(start_paused = true)]
async fn a_change_costs_one_listing_however_many_streams_there_are() -> Result<()> {
    for count in [1, 100] {
        let service = service()?;
        let (observing, requests) = (service.connect(), Arc::new(AtomicUsize::new(0)));
        let counter = requests.clone();
        memory::fail_requests(&observing, move |operation| {
            counter.fetch_add(usize::from(operation == Operation::Observe), SeqCst);
            None
        });
        let mut streams: Vec<_> = (0..count).map(|_| observing.observe_candidates("e")).collect();
        let mut all_see = async |length| {
            let lists = join_all(streams.iter_mut().map(StreamExt::next)).await;
            assert!(lists.into_iter().all(|list| list.unwrap().unwrap().len() == length));
        };
        all_see(0).await;
        requests.store(0, SeqCst);
        let _leader = service.connect().elector("e")?.campaign(Candidate::default()).await?;
        all_see(1).await;
        assert_eq!((requests.load(SeqCst), service.observers()), (1, 1));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_new_stream_does_not_begin_with_the_stale_list_of_another() -> Result<()> {
    let service = service()?;
    let observing = service.connect();
    let mut earlier = observing.observe_candidates("e");
    assert!(earlier.next().await.unwrap()?.is_empty());
    memory::delay_requests(&observing, |_| Duration::from_millis(100));
    let _leader = service.connect().elector("e")?.campaign(Candidate::default()).await?;
    assert_eq!(observing.observe_candidates("e").next().await.unwrap()?.len(), 1);
    // Without any change, a new stream still gets the queue.
    assert_eq!(observing.observe_candidates("e").next().await.unwrap()?.len(), 1);
    Ok(())
}
