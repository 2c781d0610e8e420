//! `set`, `add`, `remove`, `apply --edit`: change the running configuration without a file. Each is one version.

use std::io::Write as _;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use redirector_config::{EditAction, ObjectEdit, ObjectKind, text};

use super::agent::{ApplyOptions, Force};
use super::members;
use super::outcome::Outcome;
use super::target::NodeArgs;

#[derive(Debug, clap::Args)]
struct Object {
    /// The kind of the object.
    kind: ObjectKind,
    /// Its name: POOL/BACKEND for a backend, or the address of a VIP.
    name: String,
}

#[derive(Debug, clap::Args)]
pub(super) struct Set {
    #[command(flatten)]
    object: Object,
    /// Its fields, as in the configuration file. For a field of an inner table, write `health.on_down=keep`. `FIELD=`
    /// restores the default.
    #[arg(value_name = "FIELD=VALUE", required = true)]
    fields: Vec<String>,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Add {
    #[command(flatten)]
    object: Object,
    /// Its fields, as in the configuration file. The others have their defaults.
    #[arg(value_name = "FIELD=VALUE")]
    fields: Vec<String>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Remove {
    #[command(flatten)]
    object: Object,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    node: NodeArgs,
}

impl Object {
    fn edit(&self, node: &NodeArgs, action: EditAction, force: bool, outcome: &mut Outcome) -> Result<()> {
        node.agent()?.edit(vec![ObjectEdit { kind: self.kind, name: self.name.clone(), action }], force, outcome)
    }
}

impl Set {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        self.object.edit(&self.node, EditAction::Set(self.fields), self.force.force, outcome)
    }
}

impl Add {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        self.object.edit(&self.node, EditAction::Add(self.fields), false, outcome)?;
        if !outcome.changed {
            println!("nothing was changed: {} {} exists already", self.object.kind.name(), self.object.name);
        }
        Ok(())
    }
}

impl Remove {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let Object { kind, name } = &self.object;
        match kind {
            ObjectKind::Member => members::remove(&self.node, name, outcome)?,
            ObjectKind::Witness => members::remove_witness(&self.node, name, outcome)?,
            _ => self.object.edit(&self.node, EditAction::Remove, self.force.force, outcome)?,
        }
        if !outcome.changed {
            println!("nothing was changed: there is no {} {name}", kind.name());
        }
        Ok(())
    }
}

/// Applies what the user makes of the running configuration in an editor.
pub(super) fn edit(node: &NodeArgs, options: ApplyOptions, outcome: &mut Outcome) -> Result<()> {
    let agent = node.agent()?;
    let (version, text) = agent.configuration()?;
    // The text names its version. So a later `apply` of this file cannot undo another operator's changes.
    let text = text::with_version(&text, version);
    let prefix = format!("redirector-{version}-");
    let (mut file, path) = tempfile::Builder::new().prefix(&prefix).suffix(".toml").tempfile()?.keep()?;
    file.write_all(text.as_bytes())?;
    drop(file);
    let editor = env::var("VISUAL").or_else(|_| env::var("EDITOR")).unwrap_or_else(|_| "vi".to_owned());
    // The variable may contain arguments.
    let status = Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "edit"]).arg(&path).status()?;
    ensure!(status.success(), "{editor} failed: {status}; your text is kept in {}", path.display());
    let edited =
        redirector_config::named_file::read_text(&path).with_context(|| format!("cannot read {}", path.display()))?;
    if edited == text {
        println!("nothing was changed");
    } else {
        let name = path.display().to_string();
        agent
            .apply(&name, &edited, version, options, outcome)
            .with_context(|| format!("your text is kept in {name}"))?;
    }
    fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
}
