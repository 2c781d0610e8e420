//! Turns keepalived's scripts into commands, chooses their user, and clamps their timing to what a probe allows.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::syntax;
use crate::site::Timing;
use crate::statement::Statement;
use crate::values::{PROBE_INTERVALS, probe_timeouts};

/// Longest script, in bytes. No word of a command may be longer.
const SCRIPT_MAX: usize = 1024;
/// Most bytes of a shell's program in one variable. With the variable's name, they are one word of a command.
const PIECE_MAX: usize = 1000;
/// It searches `PATH` and sets variables, and leaves no process of its own.
const ENV: &str = "/usr/bin/env";
/// Words that start a command in a shell, but are no programs.
const SHELL_KEYWORDS: [&str; 11] = [".", ":", "case", "cd", "command", "exec", "exit", "for", "if", "source", "while"];

/// Returns the command for the script that is the first argument of a statement.
pub(crate) fn script(statement: &Statement) -> Option<Vec<String>> {
    if statement.word(1).len() > SCRIPT_MAX {
        return statement.lose(format!("a script has up to {SCRIPT_MAX} bytes: move longer ones to a file"));
    }
    let Some(mut words) = syntax::script_words(statement.word(1)).filter(|words| !words.is_empty()) else {
        return statement.lose("keepalived runs no script that is empty, or has an open quote");
    };
    if words.iter().any(|word| word.contains(char::REPLACEMENT_CHARACTER)) {
        statement.mark_changed("the new files cannot hold its bytes that are not UTF-8: check its name and arguments");
    }
    if statement.has_backslash {
        statement.mark_changed("backslashes are read twice, as by keepalived before 2.3.2: check the arguments");
    }

    let program = words[0].as_str();
    // Only this test whether a file can be opened is left to a shell. Of the shells, only bash opens sockets.
    if program.strip_prefix('<').is_some_and(|file| file.trim_start().starts_with('/')) {
        let shell =
            if program.contains("/dev/tcp/") || program.contains("/dev/udp/") { "/bin/bash" } else { "/bin/sh" };
        let line = format!("{program} {}", shell_line(&words[1..]));
        return Some(vec![shell.to_owned(), "-c".to_owned(), line.trim_end().to_owned()]);
    }
    if program.starts_with('/') {
        return Some(words);
    }
    let is_name = program == "[" || (is_plain(program) && !program.contains('=') && !program.starts_with('-'));
    if !is_name || SHELL_KEYWORDS.contains(&program) {
        return statement.lose(format!("keepalived uses no shell, and {program:?} is not a program"));
    }
    words.insert(0, ENV.to_owned());
    Some(words)
}

/// As [`script`], for a keyword that has no further argument.
pub(crate) fn only_script(statement: &Statement) -> Option<Vec<String>> {
    if statement.words.len() > 2 {
        statement.mark_changed("only the first word is the script: arguments need quotes");
    }
    script(statement)
}

/// Returns a command in the form that a probe accepts, which has no empty word.
pub(crate) fn probe_command(command: Vec<String>) -> Vec<String> {
    if command.iter().any(String::is_empty) { in_shell(&shell_line(&command)) } else { command }
}

/// Returns the command that runs a shell's program. The shell gets the program in its environment: in its command
/// line, a script such as `pgrep -f NAME` would find the name, and never fail.
pub(crate) fn in_shell(mut program: &str) -> Vec<String> {
    let mut command = vec![ENV.to_owned()];
    let mut variables = String::new();
    while !program.is_empty() {
        let end = (0..=PIECE_MAX.min(program.len())).rfind(|end| program.is_char_boundary(*end));
        let (piece, rest) = program.split_at(end.unwrap_or(program.len()));
        let name = format!("SH{}", command.len());
        command.push(format!("{name}={piece}"));
        variables += &format!("${name}");
        program = rest;
    }
    command.extend(["/bin/sh".to_owned(), "-c".to_owned(), format!("eval \"{variables}\"")]);
    command
}

/// Returns a command that fails while an interface has no link.
pub(crate) fn carrier_test(interface: &str) -> Vec<String> {
    ["/bin/grep", "-qx", "1", &format!("/sys/class/net/{interface}/carrier")].map(str::to_owned).into()
}

/// Returns a command as a shell must read it to pass the same words.
pub(crate) fn shell_line(command: &[String]) -> String {
    command.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ")
}

/// Returns a word that a shell reads as it is.
pub(crate) fn shell_word(word: &str) -> String {
    if is_plain(word) { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

fn is_plain(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:=,+@%".contains(c))
}

/// Returns the user that the `global_defs` of a node name for scripts.
pub(crate) fn default_user(node: &Statement) -> Option<String> {
    node.all("global_defs").into_iter().filter_map(|globals| user_name(globals.take("script_user")?)).next_back()
}

fn user_name(statement: &Statement) -> Option<String> {
    let name = statement.word(1);
    if statement.words.len() > 2 {
        statement.mark_changed("scripts run with the user's own group");
    }
    if (1..=32).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
        Some(name.to_owned())
    } else {
        statement.lose("this is not the name of a user")
    }
}

/// Sets the user of `command` probes to that of a script. A node has only one, so the first script decides.
pub(crate) fn choose_user(node: &Statement, block: &Statement, check_user: &mut Option<String>) {
    let user = block.take("user").and_then(user_name).or_else(|| default_user(node)).unwrap_or_else(|| "root".into());
    let chosen = check_user.get_or_insert_with(|| user.clone());
    if *chosen != user {
        block.mark_changed(format!("it runs as {chosen} instead of {user}: a node has one `check_user`"));
    }
}

/// Returns the timing of a probe within its limits. `defaults` applies where a statement is missing.
pub(crate) fn timing(interval: Option<&Statement>, timeout: Option<&Statement>, defaults: Timing) -> Timing {
    let interval = clamped_time(interval, defaults.interval, PROBE_INTERVALS);
    let timeout = clamped_time(timeout, defaults.timeout, probe_timeouts(interval));
    Timing { interval, timeout, rise: defaults.rise.clamp(1, 100), fall: defaults.fall.clamp(1, 100) }
}

/// Returns the time in a statement, or the default if that is missing or 0, within limits.
/// Marks the statement if a limit changes its value.
fn clamped_time(statement: Option<&Statement>, default: Duration, limits: RangeInclusive<Duration>) -> Duration {
    let wanted = statement.and_then(Statement::seconds).filter(|time| !time.is_zero()).unwrap_or(default);
    let time = wanted.clamp(*limits.start(), *limits.end());
    if let Some(statement) = statement.filter(|_| time != wanted) {
        statement.mark_changed(format!("it is {time:?}: a probe has limits, and ends within its interval"));
    }
    time
}
