//! Turns keepalived's scripts into commands, chooses their user, and clamps their timing to what a probe allows.

use std::time::Duration;

use super::site::Timing;
use super::statement::Statement;

/// Longest script, in bytes. A word of a command may have 1,024, and hooks join scripts.
const SCRIPT_MAX: usize = 400;

/// Returns the script that is the first argument of a statement.
pub(super) fn script(statement: &Statement) -> Option<String> {
    let script = statement.word(1).trim();
    if (1..=SCRIPT_MAX).contains(&script.len()) {
        Some(script.to_owned())
    } else {
        statement.lose(format!("a script has 1 to {SCRIPT_MAX} bytes: move longer ones to a file"))
    }
}

/// As [`script`], for a keyword that has no further argument.
pub(super) fn only_script(statement: &Statement) -> Option<String> {
    if statement.words.len() > 2 {
        statement.mark_changed("only the first word is the script: arguments need quotes");
    }
    script(statement)
}

/// Returns the command that runs a script. It uses a shell only if the script needs one, or has no absolute path.
pub(super) fn command(script: &str) -> Vec<String> {
    if script.starts_with('/') && script.split(' ').all(|word| word.is_empty() || is_plain(word)) {
        return script.split_whitespace().map(str::to_owned).collect();
    }
    // Only bash has these.
    let shell =
        if ["/dev/tcp/", "&>", "[["].iter().any(|part| script.contains(part)) { "/bin/bash" } else { "/bin/sh" };
    vec![shell.to_owned(), "-c".to_owned(), script.to_owned()]
}

/// Returns a script that fails while an interface has no link.
pub(super) fn carrier_test(interface: &str) -> String {
    format!("/bin/grep -qx 1 /sys/class/net/{interface}/carrier")
}

/// Returns a word that a shell reads as it is.
pub(super) fn shell_word(word: &str) -> String {
    if is_plain(word) { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

fn is_plain(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:=,+@%".contains(c))
}

/// Returns the user that the `global_defs` of a node name for scripts.
pub(super) fn default_user(node: &Statement) -> Option<String> {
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
pub(super) fn choose_user(node: &Statement, block: &Statement, check_user: &mut Option<String>) {
    let user = block.take("user").and_then(user_name).or_else(|| default_user(node)).unwrap_or_else(|| "root".into());
    let chosen = check_user.get_or_insert_with(|| user.clone());
    if *chosen != user {
        block.mark_changed(format!("it runs as {chosen} instead of {user}: a node has one `check_user`"));
    }
}

/// Returns the timing of a probe within its limits. `defaults` applies where a statement is missing.
pub(super) fn timing(interval: Option<&Statement>, timeout: Option<&Statement>, defaults: Timing) -> Timing {
    let interval = clamped_time(interval, defaults.interval, 50, Duration::from_secs(3600));
    let timeout = clamped_time(timeout, defaults.timeout, 10, interval.min(Duration::from_secs(60)));
    Timing { interval, timeout, rise: defaults.rise.clamp(1, 100), fall: defaults.fall.clamp(1, 100) }
}

/// Returns the time in a statement, or the default, within limits. Marks the statement if a limit changes its value.
fn clamped_time(statement: Option<&Statement>, default: Duration, shortest_ms: u64, longest: Duration) -> Duration {
    let wanted = statement.and_then(Statement::seconds).unwrap_or(default);
    let time = wanted.clamp(Duration::from_millis(shortest_ms), longest);
    if let Some(statement) = statement.filter(|_| time != wanted) {
        statement.mark_changed(format!("it is {time:?}: a probe has limits, and ends within its interval"));
    }
    time
}
