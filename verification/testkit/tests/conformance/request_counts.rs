//! The traffic of a feature grows no faster than its job. Each test compares a small and a large case.

use std::time::Duration;

use anyhow::{Result, ensure};
use election::{Candidate, LeadershipHandle};
use election_core::recipe;
use testkit::{READY_WITHIN, proxy::Direction};

use crate::batching_servers::{Server, lead_all, names, on_batching_servers};

/// Long enough that renewals add little traffic, and short enough to wait for one.
const TTL: Duration = Duration::from_secs(5);

on_batching_servers!(TTL:
    a_transfer_costs_the_candidates_that_move_and_not_their_square,
    the_requests_of_a_status_do_not_depend_on_the_number_of_elections,
);

async fn a_transfer_costs_the_candidates_that_move_and_not_their_square(server: Server) -> Result<()> {
    let mut costs = Vec::new();
    for candidates in [15, 120] {
        let (link, coordinator) = server.connect().await?;
        let election = names(&format!("of-{candidates}"), 1);
        let mut workers = Vec::new();
        for id in 0..candidates {
            let work = async |leadership: LeadershipHandle| Err::<(), _>(leadership.cancelled().await);
            let worker = coordinator.worker(election[0].as_str()).candidate(Candidate::new(id.to_string())?);
            workers.push(worker.spawn(work)?);
            if id + 2 >= candidates {
                server.until_each_has(&election, id + 1).await?;
            }
        }
        // ZooKeeper answers each join with the names of all records, so count only the requests there.
        let responses = u64::from(coordinator.backend_name() != "zk");
        let bytes =
            || link.traffic(Direction::ToServer).bytes + link.traffic(Direction::ToClient).bytes * responses;
        let before = bytes();
        coordinator.transfer(election[0].as_str(), Some(&(candidates - 1).to_string()), READY_WITHIN).await?;
        costs.push(bytes() - before);
        coordinator.close().await?;
    }
    println!("bytes for 15 and 120 candidates: {costs:?}");
    ensure!(costs[1] < costs[0] * 16, "TIMING: eight times the candidates take {costs:?} bytes");
    Ok(())
}

async fn the_requests_of_a_status_do_not_depend_on_the_number_of_elections(server: Server) -> Result<()> {
    let (_link, leading) = server.connect().await?;
    let mut costs = Vec::new();
    for count in [4, 120] {
        let elections = names(&format!("of-{count}"), count);
        let leaders = lead_all(&leading, &elections).await?;
        let (link, reader) = server.connect().await?;
        let before = link.traffic(Direction::ToServer);
        let queues = recipe::live_candidates(&reader, &elections).await?;
        let checkpoints = recipe::checkpoints(&reader, &elections).await?;
        let after = link.traffic(Direction::ToServer);
        costs.push((after.chunks - before.chunks, after.bytes - before.bytes));
        for ((leader, queue), checkpoint) in leaders.iter().zip(queues).zip(checkpoints) {
            ensure!(queue?.first().and_then(|first| first.token) == Some(leader.token()));
            ensure!(checkpoint?.token.is_none());
        }
    }
    println!("chunks and bytes for 4 and 120 elections: {costs:?}");
    ensure!(costs[1].0 < costs[0].0 + 20, "TIMING: {costs:?}");
    Ok(())
}
