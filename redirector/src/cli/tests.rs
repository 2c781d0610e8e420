//! Rules for the whole command line: few commands, and one spelling for each thing that many of them have.

use std::any::TypeId;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory as _, Parser as _};

use super::Arguments;

/// A new feature extends a command that exists.
const COMMANDS_MAX: usize = 30;

/// Returns a command and all below it.
fn tree(command: &Command) -> Vec<&Command> {
    [command].into_iter().chain(command.get_subcommands().flat_map(tree)).collect()
}

/// Calls `check` with each argument of each command, and with a name for both.
fn for_each_argument(check: impl Fn(&str, &Arg)) {
    for command in tree(&Arguments::command()) {
        for argument in command.get_arguments() {
            check(&format!("{} of `{}`", argument.get_id(), command.get_name()), argument);
        }
    }
}

fn accepts(argument: &Arg, value: &str) -> bool {
    let alone = Arg::new("value").value_parser(argument.get_value_parser().clone());
    Command::new("test").arg(alone).try_get_matches_from(["test", value]).is_ok()
}

#[test]
fn definitions_are_consistent() {
    Arguments::command().debug_assert();
}

#[test]
fn commands_are_few_and_have_one_name() {
    let program = Arguments::command();
    let (hidden, shown): (Vec<_>, Vec<_>) = program.get_subcommands().partition(|command| command.is_hide_set());
    assert!(shown.len() <= COMMANDS_MAX, "there are {} commands", shown.len());
    // Only the init system, the agent and the packaging run these.
    let internal = ["generate", "at-shutdown", "at-boot", "watch-evictions"];
    assert!(hidden.iter().map(|command| command.get_name()).eq(internal));
    assert!(tree(&program).iter().all(|command| command.get_all_aliases().next().is_none()));
    for_each_argument(|name, argument| assert!(argument.get_all_aliases().is_none(), "{name}"));
}

#[test]
fn dry_run_has_one_spelling() {
    const OTHERS: [&str; 8] = ["check", "diff", "dryrun", "no-act", "only-check", "preview", "simulate", "yes"];
    for_each_argument(|name, flag| assert!(!OTHERS.contains(&flag.get_long().unwrap_or("")), "{name}: use --dry-run"));
    // `redirector check` reads a file, and is no dry run of another command.
    let program = Arguments::command();
    for command in program.get_subcommands().flat_map(Command::get_subcommands) {
        assert!(!OTHERS.contains(&command.get_name()), "`{}`: use --dry-run", command.get_name());
    }
}

#[test]
fn json_has_one_spelling() {
    for_each_argument(|name, flag| {
        let long = flag.get_long().unwrap_or("");
        let has_json = long.contains("json") || flag.get_possible_values().iter().any(|one| one.get_name() == "json");
        let is_output = long == "output" && flag.get_short() == Some('o');
        assert_eq!(has_json, is_output || long == "log-format", "{name}: use -o json");
    });
}

#[test]
fn each_command_that_ends_has_json() {
    // These run until they are stopped, or print a file.
    const WITHOUT: [&str; 3] = ["run", "supervise", "config"];
    let program = Arguments::command();
    for command in program.get_subcommands().filter(|command| !command.is_hide_set()).flat_map(tree) {
        let has_json = command.get_arguments().any(|flag| flag.get_long() == Some("output"));
        assert!(
            has_json || command.has_subcommands() || WITHOUT.contains(&command.get_name()),
            "{}",
            command.get_name()
        );
    }
}

#[test]
fn times_have_a_unit() {
    for_each_argument(|name, argument| {
        let value_name = argument.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
        if value_name == "TIME" {
            assert!(!accepts(argument, "5"), "{name} takes a number without a unit");
            assert!(accepts(argument, "5s") || accepts(argument, "5d"), "{name} takes no duration");
            return;
        }
        let is_duration = argument.get_value_parser().type_id() == TypeId::of::<Duration>();
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let names_unit = ["seconds", "minutes", "hours", "days"].iter().any(|unit| {
            help.contains(&format!("in {unit}")) || value_name.eq_ignore_ascii_case(unit) || name.starts_with(unit)
        });
        assert!(!is_duration && !names_unit, "{name}: use TIME, and `parse_duration`");
    });
}

#[test]
fn drill_timer_runs_a_valid_command() {
    let unit = include_str!("../../packaging/systemd/redirector-drill.service");
    let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
    Arguments::try_parse_from(command.split(' ')).unwrap();
}
