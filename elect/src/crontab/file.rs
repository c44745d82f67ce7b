//! Parses a crontab in the format of Debian's cron, plus `CRON_TZ`, `@every`, and options in comments.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    env, fs, mem,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Parser, error::ErrorKind};
use election::{
    ElectionName,
    schedule::{NeverFires, Schedule},
};
use election_core::backend::ErrorExt;
use jiff::{
    Timestamp,
    tz::{Offset, TimeZone},
};
use serde_json::json;

use crate::{
    job::{Job, JobOptions},
    supervise::{supervisor::Program, watchdog::Detached},
};

/// Maximum length of a crontab's or job's name, so that `NAME.cron.JOB` fits an election name's 128 bytes.
const MAX_NAME_BYTES: usize = 60;

/// Maximum number of jobs in a crontab. The job list must fit into a candidate's value, and one timestamp per
/// job must fit into a checkpoint.
const MAX_JOBS: usize = 500;

/// The variables and the command must fit into one message to the watchdog.
const MAX_VARIABLES_BYTES: usize = 32 * 1024;
const MAX_COMMAND_BYTES: usize = 16 * 1024;

/// Shell keywords and builtins that may start a command, and that need not exist in `PATH`.
const BUILT_IN: [&str; 22] = [
    "case", "cd", "command", "echo", "eval", "exec", "exit", "export", "for", "if", "kill", "printf", "set",
    "source", "test", "time", "trap", "ulimit", "umask", "unset", "until", "while",
];

/// A crontab file, and the settings that the command line adds to it.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) path: PathBuf,
    /// The election in which the crontab's hosts campaign.
    pub(super) hosts: ElectionName,
    pub(super) time_zone: Option<String>,
    pub(super) defaults: JobOptions,
}

/// A crontab line that defines a job.
#[derive(Debug, Clone)]
pub(super) struct Line {
    /// The line number, starting at 1.
    pub(super) number: usize,
    pub(super) job: Job,
    /// The command's standard input: the text after the first `%`.
    pub(super) input: String,
    is_named: bool,
}

impl Line {
    pub(super) fn election(&self) -> &str {
        self.job.program.election.as_str()
    }

    pub(super) fn name(&self) -> &str {
        self.election().rsplit('.').next().unwrap_or_default()
    }

    /// Returns the command as the shell receives it. It may contain secrets, so never store it in the
    /// backend.
    pub(super) fn command(&self) -> &str {
        self.job.program.detached.as_ref().map_or("", |detached| &detached.line)
    }

    /// Returns whether both lines define the same job, regardless of their line numbers.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        (&self.job, &self.input) == (&other.job, &other.input)
    }
}

/// The options in the comments above a line.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct Comment {
    #[arg(long, value_parser = name)]
    name: Option<String>,
    #[arg(long)]
    time_zone: Option<String>,
    #[command(flatten)]
    options: JobOptions,
}

impl Comment {
    fn of(words: &[String]) -> Result<Self> {
        Self::try_parse_from(words).map_err(|error| {
            let remedy = match error.kind() {
                ErrorKind::UnknownArgument => {
                    ": a comment accepts `--name NAME`, `--time-zone ZONE` and the job options in `elect crontab --help`; \
                     pass other options on the command line"
                }
                _ => "",
            };
            anyhow!("{}{remedy}", error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: "))
        })
    }
}

/// Parses the name of a crontab or a job.
pub(super) fn name(text: &str) -> Result<String, String> {
    let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(is_of_name);
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| format!("expected 1 to {MAX_NAME_BYTES} characters from A-Z a-z 0-9 _ -"))
}

fn is_of_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-')
}

impl Source {
    /// Reads and parses the file, and logs warnings about unsupported features. The error lists every invalid
    /// line.
    pub(super) fn read(&self) -> Result<Vec<Line>> {
        let path = self.path.display();
        let text = fs::read(&self.path).with_context(|| format!("cannot read {path}"))?;
        ensure!(
            !text.is_empty(),
            "{path} is empty, and may be in the middle of being written: to run no jobs, leave a comment in the file"
        );
        let Reader { lines, warnings, errors, .. } = self.parse(&text);
        for (number, warning) in warnings {
            tracing::warn!("{path}:{number}: {warning}");
        }
        let errors: Vec<_> =
            errors.iter().map(|(number, error)| format!("{path}:{number}: {error}")).collect();
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        ensure!(
            lines.len() <= MAX_JOBS,
            "{path} has {} jobs, but the limit is {MAX_JOBS}: split it into several crontabs",
            lines.len()
        );
        Ok(lines)
    }

    fn parse(&self, text: &[u8]) -> Reader<'_> {
        let mut reader = Reader {
            source: self,
            number: 0,
            // As in cron, do not inherit `SHELL` from the user who started `elect`.
            variables: [("SHELL".to_owned(), "/bin/sh".to_owned())].into(),
            comment: Vec::new(),
            lines: Vec::new(),
            warnings: Vec::new(),
            errors: Vec::new(),
        };
        // A byte order mark would become part of the first variable's name.
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        // Append an empty line, so that an `# elect:` comment at the end of the file is reported as having no
        // job.
        for line in text.split_inclusive(|byte| *byte == b'\n').chain([&b""[..]]) {
            reader.number += 1;
            if let Err(error) = reader.line(line) {
                let error = error
                    .downcast::<election::Error>()
                    .map_or_else(|error| error.to_string(), |error| error.reason());
                reader.errors.push((reader.number, error));
            }
        }
        reader.tell_apart();
        reader
    }
}

struct Reader<'a> {
    source: &'a Source,
    number: usize,
    variables: BTreeMap<String, String>,
    /// The words of the `# elect:` comments directly above the current line.
    comment: Vec<String>,
    lines: Vec<Line>,
    /// Warnings and errors, each with its line number.
    warnings: Vec<(usize, String)>,
    errors: Vec<(usize, String)>,
}

impl Reader<'_> {
    fn warn(&mut self, warning: impl Into<String>) {
        self.warnings.push((self.number, warning.into()));
    }

    fn line(&mut self, bytes: &[u8]) -> Result<()> {
        let mut comment = mem::take(&mut self.comment);
        let text = String::from_utf8_lossy(bytes);
        let text = text.trim_ascii_start();
        if let Some(remark) = text.strip_prefix('#').map(|rest| rest.trim_start_matches('#').trim()) {
            if let Some(options) = options_in(remark) {
                comment.extend(options.split_whitespace().map(|word| word.replace(['"', '\''], "")));
                Comment::of(&comment)?;
                self.comment = comment;
                return Ok(());
            }
            if !comment.is_empty() && split_schedule(remark).0.parse::<Schedule>().is_ok() {
                self.warn("this job is commented out, so the options above it apply to no line: move or remove them");
                return Ok(());
            }
        } else if !text.is_empty() {
            ensure!(
                str::from_utf8(bytes).is_ok() && !text.contains('\0'),
                "the line is not valid UTF-8 text: convert the file with `iconv`"
            );
            let text = text.strip_suffix('\n').context(
                "the last line has no newline, so the file may be cut off: end the line with a newline",
            )?;
            let Some((name, value)) = assignment(text) else { return self.job(text, Comment::of(&comment)?) };
            self.assign(name, value)?;
        }
        if !comment.is_empty() {
            self.errors.push((
                self.number - 1,
                "these `# elect:` options belong to no job: put them directly above a job's line".into(),
            ));
        }
        Ok(())
    }

    fn assign(&mut self, name: &str, value: &str) -> Result<()> {
        // Keep the value out of the error, because it may be a secret.
        let value = unquoted(value).with_context(|| {
            format!("the value of `{name}` is badly quoted: it must end with its opening quote, and must not contain that quote")
        })?;
        match name {
            "CRON_TZ" if !value.is_empty() => drop(Schedule::cron("@daily", value)?),
            "SHELL" => ensure!(
                self.is_program(value),
                "`SHELL` is {value:?}: set it to the path of a program, without arguments"
            ),
            "MAILTO" if !value.is_empty() => {
                self.warn("`MAILTO` is ignored: job output goes to elect's output, and `elect status` reports failures");
            }
            "HOME" if !Path::new(value).is_dir() => {
                self.warn("`HOME` is not a directory: the jobs below will fail until it exists")
            }
            "PATH" if value.contains(['$', '~']) => {
                self.warn("as in cron, `$` and `~` are not expanded in `PATH`: write out the full paths")
            }
            "RANDOM_DELAY" => self.warn("`RANDOM_DELAY` is ignored: start the commands with `sleep` instead"),
            "ELECT_URL" => self.warn(
                "`ELECT_URL` in a crontab only affects the commands: elect itself uses `--url` or its own environment",
            ),
            "TZ" if !self.time_zone().is_ok_and(|zone| zone == value) => {
                self.warn("as in cron, `TZ` only affects the commands: to change the schedules' time zone, set `CRON_TZ` above the jobs");
            }
            "LOGNAME" => {
                self.warn("as in cron, `LOGNAME` cannot be changed");
                return Ok(());
            }
            _ => {}
        }
        self.variables.insert(name.to_owned(), value.to_owned());
        let bytes = serde_json::to_vec(&self.variables)?.len();
        ensure!(
            bytes <= MAX_VARIABLES_BYTES,
            "the variables total {bytes} bytes, but the limit is {MAX_VARIABLES_BYTES}: set `{name}` in elect's environment instead"
        );
        Ok(())
    }

    fn job(&mut self, text: &str, comment: Comment) -> Result<()> {
        let (expression, rest) = split_schedule(text);
        if expression == "@reboot" {
            self.warn("`@reboot` is ignored, because the machines do not boot at a common time: use cron or systemd for this line");
            return Ok(());
        }
        ensure!(
            !text.ends_with('\r'),
            "the line ends with a carriage return: convert the file with `dos2unix`"
        );
        ensure!(
            !rest.is_empty() && !text.starts_with(char::is_alphabetic),
            "expected `NAME=VALUE`, or five fields and a command, as in `0 3 * * * make-report`"
        );
        let schedule = match comment.time_zone {
            Some(zone) => Schedule::cron(expression, &zone),
            None if expression.starts_with("@every") => expression.parse(),
            None => Schedule::cron(expression, &self.time_zone()?),
        };
        // Only warn, because cron users disable a line by giving it an impossible date, such as 31 February.
        if schedule.as_ref().is_err_and(|error| error.downcast_ref::<NeverFires>().is_some()) {
            self.warn("the schedule never fires, so the job is treated as removed from the crontab");
            return Ok(());
        }
        let (schedule, (command, input)) = (schedule?, split_input(rest));
        let bytes = json!(command).to_string().len();
        ensure!(
            bytes <= MAX_COMMAND_BYTES,
            "the command has {bytes} bytes, but the limit is {MAX_COMMAND_BYTES}: move it to a script"
        );
        self.check_first_word(&command)?;
        ensure!(
            command.split(" #").skip(1).all(|remark| options_in(remark.trim()).is_none()),
            "`# elect:` options after a command would be passed to the shell: put them on their own line, above the job"
        );
        if command.trim_end_matches(['"', '\'']).ends_with('+') && !input.is_empty() {
            self.warn("as in cron, `%` ends the command: in a date format, write `\\%`");
        }
        let is_named = comment.name.is_some();
        let name = comment.name.unwrap_or_else(|| with_checksum(&program_of(&command), rest.trim_end()));
        let program = Program {
            election: ElectionName::new(format!("{}.{name}", self.source.hosts))?,
            command: [&self.variables["SHELL"], "-c"].map(Into::into).into(),
            detached: Some(Detached { line: command, variables: self.variables.clone() }),
        };
        let options = comment.options.or(self.source.defaults);
        let job = Job { program, schedule, options, retries: options.asks_for_retries() };
        self.lines.push(Line { number: self.number, job, input, is_named });
        Ok(())
    }

    fn time_zone(&self) -> Result<String> {
        let given =
            self.variables.get("CRON_TZ").filter(|zone| !zone.is_empty()).or(self.source.time_zone.as_ref());
        given.cloned().or_else(zone_of_machine).context(
            "this machine's time zone has no IANA name: set `CRON_TZ` above the line or pass `--time-zone`, such as Europe/Berlin",
        )
    }

    /// Detects an extra column (a sixth schedule field or a user name), which the shell would run as the
    /// program.
    fn check_first_word(&mut self, command: &str) -> Result<()> {
        let (word, rest) = split_words(command, 1);
        if rest.is_empty() || BUILT_IN.contains(&word) {
            return Ok(());
        }
        ensure!(
            format!("* * * * {word}").parse::<Schedule>().is_err(),
            "{word:?} looks like a sixth field, but a crontab schedule has five: for seconds, write `@every 10s`"
        );
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let is_user = users.lines().any(|line| line.split(':').next() == Some(word));
        let is_of_system =
            ["/etc/crontab", "/etc/cron.d"].iter().any(|path| self.source.path.starts_with(path));
        let remedy = "all jobs run as the user who runs elect, so remove the user column";
        match (is_user, self.is_program(word)) {
            (true, false) => bail!("{word:?} is a user, not a program: {remedy}"),
            (true, true) if is_of_system => {
                self.warn(format!("{word:?} is a user name, but will be run as a program: {remedy}"))
            }
            (false, false) if word.chars().all(is_of_name) => {
                self.warn(format!("{word:?} is not in `PATH`. If it is a user name: {remedy}"));
            }
            _ => {}
        }
        Ok(())
    }

    fn is_program(&self, word: &str) -> bool {
        let path = self.variables.get("PATH").map(Into::into).or_else(|| env::var_os("PATH"));
        env::split_paths(&path.unwrap_or("/usr/bin:/bin".into())).any(|dir| dir.join(word).is_file())
    }

    /// Gives distinct names to unnamed lines with the same command. The names do not depend on the order of
    /// the lines.
    fn tell_apart(&mut self) {
        for (index, twin) in self.twins(|line| !line.is_named) {
            let warning = format!(
                "line {twin} has the same command, so elect tells the two jobs apart by their schedule and variables. Editing a \
                 schedule or variable may then reset a job's run history: add `# elect: --name NAME` above this line"
            );
            self.warnings.push((self.lines[index].number, warning));
        }
        let differences: [fn(&Job) -> String; 2] = [
            |job| job.schedule.to_string(),
            |job| {
                job.program
                    .detached
                    .iter()
                    .flat_map(|it| &it.variables)
                    .flat_map(|(name, value)| [name, "=", value, "\n"])
                    .collect()
            },
        ];
        for difference in differences {
            for (index, _) in self.twins(|line| !line.is_named) {
                let line = &mut self.lines[index];
                if let Ok(election) = with_checksum(line.election(), &difference(&line.job)).parse() {
                    line.job.program.election = election;
                }
            }
        }
        for (index, twin) in self.twins(|_| true) {
            let error = format!(
                "line {twin} is the same job as this line: give each line a different name with `# elect: --name NAME`"
            );
            self.errors.push((self.lines[index].number, error));
        }
    }

    /// Among the lines that satisfy `is_such`, finds each line that has the same election name as another.
    /// Returns pairs of the line's index and the other line's number in the file.
    fn twins(&self, is_such: fn(&Line) -> bool) -> Vec<(usize, usize)> {
        let such = || self.lines.iter().enumerate().filter(|(_, line)| is_such(line));
        let twin = |(index, line): (usize, &Line)| {
            let (_, twin) =
                such().find(|(other, twin)| *other != index && twin.election() == line.election())?;
            Some((index, twin.number))
        };
        such().filter_map(twin).collect()
    }
}

/// Returns the text after `elect:` in a comment. Tolerates other capitalisation and a missing colon, so that
/// a typo does not silently turn the options into an ordinary comment.
fn options_in(remark: &str) -> Option<&str> {
    let (_, rest) = remark.split_at_checked(5).filter(|(word, _)| word.eq_ignore_ascii_case("elect"))?;
    let rest = rest.trim_start();
    rest.strip_prefix(':').or(rest.starts_with("--").then_some(rest))
}

/// Returns the name and the value, if the line sets a variable.
fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let name = name.trim_ascii_end();
    let name = within_quotes(name).or((!name.contains([' ', '\t'])).then_some(name))?;
    (!name.is_empty()).then_some((name, value.trim_ascii()))
}

/// Unquotes a value as cron does: removes the outer quotes, then any trailing blanks, and then a second pair
/// of quotes if there is one. Returns `None` if the value is badly quoted.
fn unquoted(value: &str) -> Option<&str> {
    if !value.starts_with(['"', '\'']) {
        return Some(value);
    }
    let inner = within_quotes(value).filter(|inner| !inner.contains(&value[..1]))?.trim_ascii_end();
    Some(within_quotes(inner).unwrap_or(inner))
}

fn within_quotes(text: &str) -> Option<&str> {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

fn split_schedule(line: &str) -> (&str, &str) {
    match split_words(line, 1) {
        ("@every", _) => split_words(line, 2),
        (word, rest) if word.starts_with('@') => (word, rest),
        _ => split_words(line, 5),
    }
}

/// Splits `text` into its first `words` words and the rest.
fn split_words(text: &str, words: usize) -> (&str, &str) {
    let rest = (0..words)
        .fold(text, |rest, _| rest.trim_start_matches(|c: char| !c.is_ascii_whitespace()).trim_ascii_start());
    (text[..text.len() - rest.len()].trim_ascii_end(), rest)
}

/// Splits `text` into the command and its standard input. The input follows the first `%`, and each later `%`
/// becomes a newline.
fn split_input(text: &str) -> (String, String) {
    let mut command = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next().filter(|c| *c != '%') {
        command.push(chars.next_if(|next| c == '\\' && matches!(next, '%' | '\\')).unwrap_or(c));
    }
    let parts: Vec<_> = chars.collect::<String>().split("\\%").map(|part| part.replace('%', "\n")).collect();
    let mut input = parts.join("%");
    if !input.is_empty() && !input.ends_with('\n') {
        input.push('\n');
    }
    (command, input)
}

/// Guesses the name of the program that `command` runs. The result is part of a job's stored name, so it must
/// stay the same across releases.
fn program_of(command: &str) -> String {
    const STARTERS: [&str; 16] = [
        "bash", "bundle", "chronic", "env", "exec", "ionice", "nice", "node", "nohup", "perl", "php",
        "python", "python3", "ruby", "sh", "timeout",
    ];
    const PRELUDES: [&str; 7] = [".", "[", "cd", "export", "set", "sleep", "test"];
    let mut steps = command.split(['&', ';', '|']).map(str::split_whitespace);
    let step = steps.find(|words| words.clone().next().is_some_and(|first| !PRELUDES.contains(&first)));
    // Stop at an assignment, because the words after it may be part of a secret.
    let words = step.into_iter().flatten().take_while(|word| !word.contains('='));
    let mut stems = words.filter_map(|word| Path::new(word).file_stem()?.to_str());
    let is_program =
        |stem: &&str| !STARTERS.contains(stem) && !stem.starts_with(|c: char| c == '-' || c.is_ascii_digit());
    let stem = stems.find(is_program).unwrap_or_default();
    let name: String = stem.chars().filter(|c| is_of_name(*c)).skip_while(|c| *c == '-').take(24).collect();
    if name.is_empty() { "job".to_owned() } else { name }
}

pub(super) fn checksum(text: &str) -> u32 {
    crc32fast::hash(text.as_bytes())
}

fn with_checksum(name: &str, text: &str) -> String {
    format!("{name}-{:08x}", checksum(text))
}

/// Returns the machine's time zone. As in the C library, the default is UTC. All aliases of UTC are
/// normalised to `UTC`, so that machines agree on the name.
fn zone_of_machine() -> Option<String> {
    let has_none = || env::var_os("TZ").is_none_or(|zone| zone.is_empty());
    let zone = TimeZone::try_system().ok().or_else(|| has_none().then_some(TimeZone::UTC))?;
    let is_utc = zone.to_offset(Timestamp::UNIX_EPOCH) == Offset::UTC
        && zone.following(Timestamp::UNIX_EPOCH).next().is_none();
    if is_utc { Some("UTC") } else { zone.iana_name() }.map(str::to_owned)
}
