//! Parser tests. `a_line_means_what_it_means_to_debians_cron` separately compares the behaviour with real
//! cron.

use std::time::Duration;

use super::*;

fn source() -> Source {
    let defaults = Comment::parse_from(["--timeout", "1h"]).options;
    Source { path: "tab".into(), hosts: "t.cron".parse().unwrap(), time_zone: Some("UTC".into()), defaults }
}

fn lines(text: &str) -> Vec<Line> {
    let source = source();
    let reader = source.parse(text.as_bytes());
    assert_eq!(reader.errors, [], "{text}");
    reader.lines
}

fn names(text: &str) -> Vec<String> {
    lines(text).iter().map(|line| line.name().to_owned()).collect()
}

#[test]
fn what_cannot_be_honoured_is_named_with_its_line() {
    let long = format!("A={}\n", "x".repeat(40_000));
    for (text, is_error, words) in [
        ("@reboot true\n", false, "`@reboot` is ignored"),
        ("MAILTO=ops\n", false, "`MAILTO` is ignored"),
        ("TZ=Asia/Tokyo\n", false, "set `CRON_TZ`"),
        ("@daily no-such-user /bin/true\n", false, "If it is a user"),
        ("@daily true\n@hourly true\n", false, "line 3 has the same command"),
        ("HOME=/no/such\n", false, "not a directory"),
        ("PATH=$PATH:/opt\n", false, "not expanded"),
        ("@daily echo $(date +%F)\n", false, "ends the command"),
        ("@daily true # elect: --name a\n", true, "above the job"),
        ("0 0 * * sunday true\n", true, "MON-FRI\", \"@daily"),
        ("@daily nobody /bin/true\n", true, "is a user"),
        ("@daily true\n@daily true\n", true, "line 3 is the same job"),
        ("61 * * * * true\n", true, "the minute"),
        ("0 0 30 2 * true\n", false, "never fires"),
        ("* * * * * * true\n", true, "sixth field"),
        ("0 0 3 * * MON true\n", true, "sixth field"),
        ("* * * * true\n", true, "five fields"),
        ("export A=b\n", true, "NAME=VALUE"),
        ("A=\"b\" #c\n", true, "quote"),
        ("CRON_TZ=Mars/Olympus\n", true, "Mars/Olympus"),
        ("SHELL=/bin/sh -e\n", true, "without arguments"),
        ("@daily true\r\n", true, "dos2unix"),
        ("@daily rm -r /srv", true, "cut off"),
        ("@daily a\0b\n", true, "UTF-8"),
        (&long, true, "the limit is 32768"),
        (&format!("@daily echo {long}"), true, "the limit is 16384"),
        ("# elect: name=a\n@daily true\n", true, "--name NAME"),
        ("#Elect --timeout 5\n@daily true\n", true, "unit"),
        ("# elect: --name a.b\n@daily true\n", true, "A-Z"),
        ("# elect: --at-most-once\n# a remark\n@daily true\n", true, "belong to no job"),
        ("# elect: --at-most-once\n", true, "belong to no job"),
    ] {
        let source = source();
        let Reader { warnings, errors, .. } = source.parse(&[b"# caf\xe9\n", text.as_bytes()].concat());
        assert_eq!(!errors.is_empty(), is_error, "{text}: {errors:?}");
        let found = if is_error { errors } else { warnings };
        assert!(
            found.first().is_some_and(|(line, said)| *line == 2 && said.contains(words)),
            "{text}: {found:?}"
        );
    }
}

#[test]
fn a_byte_order_mark_hides_no_variable() {
    assert!(lines("\u{feff}CRON_TZ=Asia/Tokyo\n@daily true\n")[0].job.schedule.to_string().contains("Tokyo"));
}

#[test]
fn a_name_depends_on_the_command_and_not_on_the_place_or_the_schedule() {
    // Job records are stored under this name, so it must stay the same across releases.
    assert_eq!(names("@daily cd /srv && ./backup.sh all\n"), ["backup-d8cfee42"]);
    assert_eq!(names("A=b\n@daily b\n0 4 * * *\ta \n")[1], names("@daily a\n")[0]);
    assert_ne!(names("@daily a%x\n"), names("@daily a%y\n"));
    assert!(names("@daily KEY='x secret' a\n")[0].starts_with("job-"));
    assert!(names("@daily nice -n 9 /usr/bin/php artisan run\n")[0].starts_with("artisan-"));
    for [first, second] in [["@daily a\n", "@hourly a\n"], ["A=1\n@daily a\n", "A=2\n@daily a\n"]] {
        assert_eq!(names(&[first, second].concat())[0], names(&[second, first].concat())[1]);
    }
}

#[test]
fn options_and_zones_apply_to_their_lines() {
    let text = "# elect: --name off\n#@daily off\n@daily a\nCRON_TZ=Asia/Tokyo\n@midnight b\n\
                # elect: --name=c --attempts 2\n# elect: --timeout '5s'\n@every 90s c\n";
    let [a, b, c] = &lines(text)[..] else { panic!("not three jobs") };
    assert!(a.name().starts_with("a-") && !a.job.retries && a.job.options == source().defaults);
    assert_eq!(b.job.schedule.to_string(), "CRON_TZ=Asia/Tokyo @midnight");
    assert_eq!((c.name(), &c.job.schedule), ("c", &Schedule::every(Duration::from_secs(90)).unwrap()));
    assert!(c.job.retries && c.job.options == Comment::parse_from(["--attempts=2", "--timeout=5s"]).options);
}
