//! Suggests the right command when a user types a word from another tool, such as `cordon`. There are no aliases.

use std::env;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, Parser as _};

use super::Arguments;
use crate::advice;

/// Commands, each with the words that users type in its place.
const COMMANDS: &[(&str, &str)] = &[
    ("redirector get", "show list ls describe"),
    ("redirector status", "info state"),
    ("redirector run", "start agent serve daemon"),
    ("systemctl stop redirector", "stop"),
    ("systemctl restart redirector", "restart"),
    ("redirector load", "attach"),
    ("redirector unload", "detach"),
    ("redirector check FILE", "validate test configtest lint"),
    ("redirector apply FILE --dry-run", "diff plan"),
    ("redirector apply --edit", "edit"),
    ("redirector apply --confirm", "confirm commit"),
    ("redirector add", "create"),
    ("redirector remove", "delete del rm"),
    ("redirector remove member NAME", "leave"),
    ("redirector rollback", "undo revert"),
    ("redirector drain", "disable cordon"),
    ("redirector undrain", "enable uncordon"),
    ("redirector move", "failover switchover"),
    ("redirector init --from BACKUP", "restore"),
    ("redirector pki token", "token"),
    ("redirector maps dump NAME", "dump"),
];

/// The same for what users want to see. They type it with `get`, or alone.
const VIEWS: &[(&str, &str)] = &[
    ("redirector get backends", "pool pools server servers reals paths drains"),
    ("redirector get nodes", "member members peers witnesses cluster"),
    ("redirector get services", "svc frontends canaries"),
    ("redirector get flows", "connections conns sessions"),
    ("redirector get stats", "counters metrics"),
    ("redirector get events", "log logs"),
    ("journalctl -u redirector", "log logs"),
    ("redirector get history", "versions"),
    ("redirector get config", "configuration"),
    ("redirector maps list", "maps"),
    ("redirector maps slots", "slots ownership"),
    ("redirector status", "status"),
    ("redirector --version", "version"),
];

/// The same for the subcommands of `maps`.
const MAP_VIEWS: &[(&str, &str)] = &[
    ("redirector maps services", "backends pools paths vips"),
    ("redirector maps slots", "nodes ownership"),
    ("redirector maps flows", "connections conns"),
    ("redirector maps dump NAME", "show get"),
];

/// Words for the kinds of objects in `set`, `add` and `remove`.
const KINDS: &[(&str, &str)] = &[("member", "node peer"), ("backend", "server real")];

impl Arguments {
    /// Parses the command line of this process. Exits after help, the version or an error, as clap does.
    pub fn from_env() -> Self {
        let mut words: Vec<_> = env::args_os().collect();
        if let Some(word) = words.get_mut(1).filter(|word| *word == "version") {
            *word = "--version".into();
        }
        Self::try_parse_from(&words).unwrap_or_else(|error| {
            let first = words.get(1).and_then(|word| word.to_str()).unwrap_or_default();
            with_tip(error, first).exit()
        })
    }
}

/// Replaces the guess of clap, which only compares letters, if the word is a known one. `first` is the first argument.
fn with_tip(mut error: clap::Error, first: &str) -> clap::Error {
    match (error.kind(), error.get(ContextKind::InvalidSubcommand), error.get(ContextKind::InvalidValue)) {
        (ErrorKind::InvalidSubcommand, Some(ContextValue::String(word)), _) => {
            let commands = commands_for(first, word);
            if !commands.is_empty() {
                let tip = advice::adapt(&format!("use '{}'", commands.join("' or '")));
                error.remove(ContextKind::SuggestedSubcommand);
                error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
            }
        }
        (ErrorKind::InvalidValue, _, Some(ContextValue::String(word))) if ["set", "add", "remove"].contains(&first) => {
            if let Some(kind) = look_up(KINDS, word).pop() {
                error.insert(ContextKind::SuggestedValue, ContextValue::String(kind));
            }
        }
        (ErrorKind::UnknownArgument, ..) if is_file_without_flag(&error, first) => {
            let tip = format!("use 'redirector {first} --config FILE'");
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        _ => {}
    }
    error
}

/// Returns whether the unknown argument is probably a node's file. `check` and `apply` take theirs without a flag.
fn is_file_without_flag(error: &clap::Error, first: &str) -> bool {
    ["load", "run", "unload"].contains(&first)
        && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(word)) if !word.starts_with('-'))
}

/// Returns the commands that a user may mean by an unknown subcommand.
fn commands_for(first: &str, word: &str) -> Vec<String> {
    if first == "get" {
        return look_up(VIEWS, word);
    }
    if first == "maps" {
        return look_up(MAP_VIEWS, word);
    }
    // The word follows another command, for which there is no table.
    if first != word {
        return Vec::new();
    }
    let program = Arguments::command();
    if program.find_subcommand("get").is_some_and(|get| get.find_subcommand(word).is_some()) {
        return vec![format!("redirector get {word}")];
    }
    [look_up(COMMANDS, word), look_up(VIEWS, word)].concat()
}

fn look_up(table: &[(&str, &str)], word: &str) -> Vec<String> {
    let found = table.iter().filter(|(_, words)| words.split(' ').any(|one| one == word));
    found.map(|(right, _)| (*right).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_right_spelling() {
        for (line, tip) in [
            ("get pools", "use 'redirector get backends'"),
            ("get members", "use 'redirector get nodes'"),
            ("logs", "use 'redirector get events' or 'journalctl -u redirector'"),
            ("get slots", "use 'redirector maps slots'"),
            ("maps backends", "use 'redirector maps services'"),
            ("services", "use 'redirector get services'"),
            ("delete backend web/b1", "use 'redirector remove'"),
            ("remove node lb3", "a similar value exists: 'member'"),
            ("load lb.toml", "use 'redirector load --config FILE'"),
            ("run lb.toml", "use 'redirector run --config FILE'"),
            ("stauts", "'status'"),
        ] {
            let words: Vec<&str> = ["redirector"].into_iter().chain(line.split(' ')).collect();
            let error = with_tip(Arguments::try_parse_from(&words).unwrap_err(), words[1]).to_string();
            assert!(error.contains(tip) && error.matches("tip:").count() == 1, "{line}: {error}");
        }
    }

    #[test]
    fn each_tip_is_a_command() {
        use ErrorKind::{DisplayHelp, DisplayVersion};
        for (command, _) in
            COMMANDS.iter().chain(VIEWS).chain(MAP_VIEWS).filter(|(command, _)| command.starts_with("redirector "))
        {
            let error = Arguments::try_parse_from(command.split(' ').chain(["--help"])).unwrap_err();
            assert!(matches!(error.kind(), DisplayHelp | DisplayVersion), "{command}: {error}");
        }
    }
}
