//! Output of the administrative commands, as tables or JSON.

use std::fmt;
use std::io::{self, Write};

use election_raft::{CandidateRecord, ElectionStatus, GroupStatus, MemberStatus, Role};
use serde_json::{Value, json};

fn role(role: Role) -> &'static str {
    match role {
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Listed => "non-member",
        _ => "unknown",
    }
}

/// Returns whether a quorum confirms the Raft leader, and the leader responds and reports no problem.
pub(crate) fn is_sound(group: &GroupStatus) -> bool {
    group.leader.is_some_and(|leader| group.is_ready(leader))
}

/// Returns whether any member responded. Otherwise the group's counters are unknown, not zero.
fn has_responded(group: &GroupStatus) -> bool {
    group.members.iter().any(|member| member.state.is_ok())
}

pub(crate) fn status(group: &GroupStatus, as_json: bool) -> io::Result<()> {
    if as_json {
        return print(&status_json(group));
    }
    let leads = |member: &MemberStatus| group.leader == Some(member.id) && member.state.is_ok();
    let row = |member: &MemberStatus| {
        let state = member.state.as_ref().ok();
        let cell = |number: Option<u64>| number.map_or(String::new(), |number| number.to_string());
        [
            member.id.to_string(),
            member.address.clone(),
            if leads(member) { "leader" } else { role(member.role) }.to_owned(),
            cell(state.map(|state| state.term)),
            cell(state.map(|state| state.applied)),
            cell(group.lag(member)),
            member.state.as_ref().err().or(member.confirmed.as_ref().err()).cloned().unwrap_or_default(),
        ]
    };
    table(
        &["NODE", "ADDRESS", "ROLE", "TERM", "APPLIED", "BEHIND", ""],
        &group.members.iter().map(row).collect::<Vec<_>>(),
    )?;
    if !has_responded(group) {
        return writeln!(io::stdout(), "no member reported its status: see the errors above");
    }
    let leader = group.leader.map_or("no Raft leader".to_owned(), |leader| format!("Raft leader {leader}"));
    let sessions = group.sessions;
    let elections = group.elections;
    let health = match (group.is_healthy(), is_sound(group)) {
        (false, _) => "; the group is unhealthy: no quorum confirms a Raft leader",
        (true, false) => "; the group needs attention: see the Raft leader's row above",
        (true, true) => "",
    };
    writeln!(io::stdout(), "{leader}, {sessions} sessions, {elections} elections{health}")
}

fn status_json(group: &GroupStatus) -> Value {
    let member = |member: &MemberStatus| {
        let state = member.state.as_ref().ok();
        json!({
            "id": member.id,
            "address": member.address,
            "role": role(member.role),
            "leads": group.leader == Some(member.id) && state.is_some(),
            "term": state.map(|state| state.term),
            "last": state.map(|state| state.last),
            "committed": state.map(|state| state.committed),
            "applied": state.map(|state| state.applied),
            "behind": group.lag(member),
            "confirmed": member.confirmed.is_ok(),
            "error": member.state.as_ref().err().or(member.confirmed.as_ref().err()),
        })
    };
    let if_known = |count: u64| has_responded(group).then_some(count);
    json!({
        "healthy": is_sound(group),
        "leader": group.leader,
        "term": if_known(group.term),
        "committed": if_known(group.committed),
        "sessions": if_known(group.sessions),
        "elections": if_known(group.elections),
        "observers": if_known(group.observers),
        "members": group.members.iter().map(member).collect::<Vec<_>>(),
    })
}

pub(crate) fn elections(elections: &[ElectionStatus], as_json: bool) -> io::Result<()> {
    if as_json {
        let election = |one: &ElectionStatus| {
            let token = one.token.map(|token| token.get());
            json!({"election": one.election, "leader": one.leader, "token": token, "waiting": one.waiting})
        };
        return print(&elections.iter().map(election).collect());
    }
    let row = |one: &ElectionStatus| {
        let token = one.token.map_or(String::new(), |token| token.to_string());
        [one.election.clone(), one.leader.clone().unwrap_or_default(), token, one.waiting.to_string()]
    };
    table(&["ELECTION", "LEADER", "TOKEN", "WAITING"], &elections.iter().map(row).collect::<Vec<_>>())
}

pub(crate) fn queue(records: &[CandidateRecord], as_json: bool) -> io::Result<()> {
    if as_json {
        let record = |record: &CandidateRecord| {
            let token = record.token.map(|token| token.get());
            json!({"candidate": record.id, "session": record.session, "number": record.number, "token": token})
        };
        return print(&records.iter().map(record).collect());
    }
    let row = |record: &CandidateRecord| {
        let token = record.token.map_or(String::new(), |token| token.to_string());
        [record.id.clone(), record.session.to_string(), record.number.to_string(), token]
    };
    table(&["CANDIDATE", "SESSION", "NUMBER", "TOKEN"], &records.iter().map(row).collect::<Vec<_>>())
}

/// Prints the outcome of a change. Ignores write errors, because the change has been made either way.
pub(crate) fn outcome(what: impl fmt::Display) {
    writeln!(io::stdout(), "{what}").ok();
}

fn print(value: &Value) -> io::Result<()> {
    writeln!(io::stdout(), "{value:#}")
}

/// Prints left-aligned columns.
fn table<const N: usize>(head: &[&str; N], rows: &[[String; N]]) -> io::Result<()> {
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([head[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..N).map(width).collect();
    let mut out = io::stdout().lock();
    for row in std::iter::once(&head.map(str::to_owned)).chain(rows) {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        writeln!(out, "{}", cells.join("  ").trim_end())?;
    }
    Ok(())
}
