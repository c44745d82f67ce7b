//! `raft-node`: runs one member of a Raft group, or administers a group.

mod cli;
mod run;
mod show;

use std::process::ExitCode;

use clap::Parser;
use cli::{Arguments, Command, MemberAddress};
use election_core::backend::ErrorExt;
use election_core::{ElectionName, Error, ErrorKind};
use election_raft::{Admin, Config};

const SUCCESS: u8 = 0;
/// Exit code of a permanent failure.
const FAILED: u8 = 1;
/// Exit code of a transient failure, an unknown outcome or an unhealthy group. The command can be repeated.
const RETRY: u8 = 3;

#[tokio::main]
async fn main() -> ExitCode {
    let done = match Arguments::parse_from(cli::with_command(std::env::args_os())).command {
        Command::Run { url, metrics } => run::member(&url, metrics.as_deref()).await.map(|()| SUCCESS),
        other => administer(other).await,
    };
    ExitCode::from(done.unwrap_or_else(|error| {
        eprintln!("raft-node: {error}");
        match error.downcast_ref::<Error>().map(Error::kind) {
            Some(ErrorKind::Unavailable | ErrorKind::Timeout) => RETRY,
            _ => FAILED,
        }
    }))
}

type Exit = Result<u8, Box<dyn std::error::Error>>;

/// Creates a client from an administrator's URL, which must not describe a member.
async fn admin(url: &str) -> election_core::Result<Admin> {
    let config = url.parse::<Config>()?;
    if config.node.is_some() {
        return Err(Error::invalid_config(
            "`node` and `data` are only for `raft-node run`: remove them from the URL",
        )
        .with_backend("raft"));
    }
    config.admin().await
}

async fn administer(command: Command) -> Exit {
    let changed = match command {
        Command::Run { .. } => return Ok(FAILED),
        Command::Status { url, json, member } => {
            let status = admin(&url).await?.status().await;
            show::status(&status, json)?;
            let ready = member.map_or_else(|| show::is_sound(&status), |id| status.is_ready(id));
            return Ok(if status.is_healthy() && ready { SUCCESS } else { RETRY });
        }
        Command::Elections { url, json } => {
            show::elections(&admin(&url).await?.elections().await?, json)?;
            return Ok(SUCCESS);
        }
        Command::Queue { url, election, json } => {
            show::queue(&admin(&url).await?.queue(&ElectionName::new(&election)?).await?, json)?;
            return Ok(SUCCESS);
        }
        Command::EndSession { url, session } => {
            let ended = admin(&url).await?.end_session(session).await?;
            show::outcome(if ended { "ended" } else { "there is no such session" });
            return Ok(SUCCESS);
        }
        Command::Add { url, member: MemberAddress { id, address } } => {
            admin(&url).await?.add_member(id, &address, None).await?
        }
        Command::Replace { url, old, member: MemberAddress { id, address } } => {
            admin(&url).await?.add_member(id, &address, Some(old)).await?
        }
        Command::Remove { url, node, force } => admin(&url).await?.remove_member(node, force).await?,
    };
    let members: Vec<String> = changed.into_iter().map(|(id, address)| format!("{id}@{address}")).collect();
    show::outcome(format_args!("members: {}", members.join(",")));
    Ok(SUCCESS)
}
