//! The conformance tests for cancellation and closing, in a process that embeds the Paxos proposer. Each test
//! waits 5 s for its group to bootstrap, so the other conformance tests run only on clients.

use election_conformance::{Fixture, Needs, conformance_tests};
use testkit::{Backend, conformance::raft::Members};

async fn members(_needs: Needs) -> impl Fixture {
    Members::form(Backend::Paxos).await.expect("a group")
}

conformance_tests! { @topics [] (|needs, law| election_conformance::run(needs, members(needs), law))
    cancel Shared {
        a_campaign_dropped_anywhere_leaves_nothing
        a_waiting_campaign_dropped_anywhere_leaves_nothing
        a_campaign_dropped_while_it_wins_leaves_nothing
    }
    leaks Own {
        an_observation_dropped_anywhere_leaves_nothing
    }
    resign Shared {
        a_resign_dropped_anywhere_resigns
    }
    close Shared {
        close_ends_everything
        a_dropped_close_still_closes
    }
}
