//! Draws each worker's share of the shards as a bar. On a terminal, the bars are coloured and redrawn in place.

use std::io::{IsTerminal, stdout};

use election::shards::{MemberState, MemberSummary};

const BOLD: u8 = 1;
const FAINT: u8 = 2;
pub(crate) const RED: u8 = 31;
pub(crate) const GREEN: u8 = 32;

pub(crate) fn is_live() -> bool {
    stdout().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

pub(crate) fn paint(style: u8, text: &str) -> String {
    let is_plain = !is_live() || std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    if is_plain { text.to_owned() } else { format!("\x1b[{style}m{text}\x1b[0m") }
}

pub(crate) fn heading(title: &str, explanation: &str) {
    println!("\n{}\n  {}", paint(BOLD, title), paint(FAINT, explanation));
}

/// The lines at the end of the output that can still change.
#[derive(Default)]
pub(crate) struct Frame {
    height: usize,
}

impl Frame {
    /// Replaces the frame's lines. Does nothing unless the output is a terminal.
    pub(crate) fn redraw(&mut self, lines: &[String]) {
        if is_live() {
            // Moves the cursor up, clears the screen below it, and turns off line wrapping, which would add to the height.
            println!("{}\x1b[J\x1b[?7l{}\x1b[?7h", "\x1b[A".repeat(self.height), lines.join("\n"));
            self.height = lines.len();
        }
    }

    /// Draws the frame's final lines, which later redraws do not overwrite.
    pub(crate) fn finish(&mut self, lines: &[String]) {
        self.redraw(lines);
        self.height = 0;
        if !is_live() {
            println!("{}", lines.join("\n"));
        }
    }
}

/// Returns a member's id without its random suffix.
pub(crate) fn name(member: &MemberSummary) -> &str {
    member.id.rsplit_once('.').map_or(&member.id, |(name, _)| name)
}

/// Returns the shards that `member` owns according to `members`, which may be an earlier snapshot.
pub(crate) fn share_in<'a>(members: &'a [MemberSummary], member: &MemberSummary) -> &'a [u32] {
    members.iter().find(|other| other.id == member.id).map_or(&[], |other| &other.shards)
}

/// Returns a bar for each member, with the change since `before`, and a bar for the unowned shards.
pub(crate) fn bars(
    shards: usize,
    now: &[MemberSummary],
    before: &[MemberSummary],
    alive: &[String],
) -> Vec<String> {
    let line = |member: &MemberSummary| {
        let (name, share) = (name(member), member.shards.len());
        let change = share.cast_signed() - share_in(before, member).len().cast_signed();
        let is_dead = !alive.iter().any(|alive| alive == name);
        let note = match member.state {
            _ if is_dead && share == 0 => paint(RED, "dead"),
            _ if is_dead => paint(RED, "dead, but its session has not expired yet"),
            MemberState::Settled if change == 0 || before.is_empty() => String::new(),
            MemberState::Settled => paint(FAINT, &format!("{change:+}")),
            state => paint(FAINT, &state.to_string()),
        };
        // Green, yellow, blue, magenta or cyan, by the worker's number.
        let colour = if is_dead { RED } else { GREEN + name.bytes().last().unwrap_or(0) % 5 };
        let bar = paint(colour, &format!("{:22}", "■".repeat(share)));
        format!("  {name} {bar} {share:2}  {note}").trim_end().to_owned()
    };
    let mut lines: Vec<_> = now.iter().map(line).collect();
    lines.sort();
    let vacant = shards - now.iter().map(|member| member.shards.len()).sum::<usize>();
    lines.extend(
        (vacant > 0).then(|| paint(RED, &format!("  no owner {:22} {vacant:2}", "·".repeat(vacant)))),
    );
    lines
}
