//! Checks the commands in a text against the command lines of `redirector` and `cargo xtask`.
//!
//! Guides leave arguments out, and write placeholders such as `NODE`. So clap cannot parse their lines, and only what is
//! written is checked: subcommands, flags, and values from a fixed set.

use clap::{Arg, Command, CommandFactory as _};

/// Words of the shell after which another command starts.
const SEPARATORS: [&str; 8] = ["|", "||", "&&", "&", ";", "--", "$", "sudo"];

pub(crate) struct Programs {
    pub(crate) redirector: Command,
    xtask: Command,
}

impl Programs {
    pub(crate) fn new() -> Self {
        let mut redirector = redirector::cli::Arguments::command();
        let mut xtask = xtask::cli::Command::command();
        // xtask passes these commands on without parsing them.
        for command in lab::cli::Command::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            xtask = xtask.mut_subcommand(command.get_name(), |_| command.clone());
        }
        // This adds `--help`, and gives global flags to the subcommands.
        redirector.build();
        xtask.build();
        Self { redirector, xtask }
    }

    /// Checks each call of the two programs in a line of a shell.
    pub(crate) fn check_line(&self, line: &str) -> Result<(), String> {
        let line = plain(line);
        let words: Vec<&str> = line.split_whitespace().collect();
        words.split(|word| SEPARATORS.contains(word) || word.ends_with(['$', '#'])).try_for_each(|call| match call {
            ["redirector", arguments @ ..] => check(&self.redirector, arguments),
            ["cargo", "xtask", arguments @ ..] => check(&self.xtask, arguments),
            _ => Ok(()),
        })
    }

    /// Checks code within a sentence. It may leave out the program, as in `get nodes`, or be a flag alone.
    pub(crate) fn check_span(&self, span: &str) -> Result<(), String> {
        let line = plain(span);
        let words: Vec<&str> = line.split_whitespace().collect();
        let Some(&first) = words.first() else { return Ok(()) };
        let programs = [&self.redirector, &self.xtask];
        if first.starts_with("--") && first != "--" {
            let is_known = programs.into_iter().any(|program| has_flag_anywhere(program, first));
            return if is_known { Ok(()) } else { Err(format!("no command has {first}")) };
        }
        let fitting = programs.into_iter().filter(|program| program.find_subcommand(first).is_some());
        fitting.map(|program| check(program, &words)).reduce(Result::or).unwrap_or_else(|| self.check_line(span))
    }
}

/// Returns a line without its comment, with `TEXT` for what is quoted, and without the brackets of optional words.
fn plain(line: &str) -> String {
    let mut plain = String::new();
    let mut quote = None;
    for letter in line.split(" #").next().unwrap_or(line).replace("$(", " $ ").chars() {
        match (quote, letter) {
            (None, '"' | '\'') => {
                quote = Some(letter);
                plain += "TEXT";
            }
            (None, ';' | ')' | '>') => plain += " ; ",
            (None, '[' | ']') => {}
            (None, _) => plain.push(letter),
            (Some(open), _) => quote = (open != letter).then_some(open),
        }
    }
    plain
}

/// Returns whether a word is meant as it is written, unlike `NODE` or `…`.
fn is_literal(word: &str) -> bool {
    word.starts_with(|letter: char| letter.is_ascii_lowercase())
}

fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let word = word.split('=').next()?;
    command.get_arguments().find(|flag| match word.strip_prefix("--") {
        Some(long) => flag.get_long() == Some(long),
        None => flag.get_short().is_some_and(|short| word[1..].starts_with(short)),
    })
}

fn has_flag_anywhere(command: &Command, word: &str) -> bool {
    find_flag(command, word).is_some() || command.get_subcommands().any(|inner| has_flag_anywhere(inner, word))
}

/// Checks a value, or several as in `native|generic`.
fn check_value(argument: &Arg, values: &str) -> Result<(), String> {
    let possible = argument.get_possible_values();
    let is_wrong = |value: &&str| is_literal(value) && !possible.iter().any(|one| one.matches(value, false));
    match values.split(['|', ',']).find(is_wrong) {
        Some(value) if !possible.is_empty() => Err(format!("`{value}` is no value of {}", argument.get_id())),
        _ => Ok(()),
    }
}

fn check(command: &Command, words: &[&str]) -> Result<(), String> {
    let name = command.get_name();
    let mut positionals = command.get_positionals();
    let mut rest = words;
    while let [word, after @ ..] = rest {
        rest = after;
        if SEPARATORS.contains(word) {
            break;
        } else if word.starts_with('-') && word.len() > 1 {
            let flag = find_flag(command, word).ok_or_else(|| format!("`{name}` has no flag {word}"))?;
            let has_value = flag.get_action().takes_values() && !word.contains('=');
            if let Some(value) = rest.first().filter(|value| has_value && !value.starts_with('-')) {
                check_value(flag, value)?;
                rest = &rest[1..];
            }
        } else if let Some(inner) = command.find_subcommand(word) {
            return check(inner, rest);
        } else if let Some(positional) = positionals.next() {
            check_value(positional, word)?;
        } else if command.has_subcommands() {
            return if is_literal(word) { Err(format!("`{name}` has no command `{word}`")) } else { Ok(()) };
        }
    }
    Ok(())
}

#[test]
fn wrong_commands_are_found() {
    let programs = Programs::new();
    for (span, error) in [
        ("redirector get nodes -o wide | grep --count n1  # redirector nothing", ""),
        ("redirector supervise --probe '{ kind --x }' -- nginx -g 'daemon off;'", ""),
        ("redirector COMMAND --help", ""),
        ("get stats [--all]", ""),
        ("--mode native|generic", ""),
        ("systemctl status redirector --no-pager", ""),
        ("redirector frobnicate", "`redirector` has no command `frobnicate`"),
        ("get cats", "`get` has no command `cats`"),
        ("true && sudo redirector drain n1 --fast", "`drain` has no flag --fast"),
        ("lb1$ redirector run --mode quick", "`quick` is no value of mode"),
        ("x=$(redirector set server web/b1 weight=3)", "`server` is no value of kind"),
        ("cargo xtask lab up --nudes 3", "`up` has no flag --nudes"),
        ("--nudes", "no command has --nudes"),
    ] {
        assert_eq!(programs.check_span(span).err().unwrap_or_default(), error, "{span}");
    }
}
