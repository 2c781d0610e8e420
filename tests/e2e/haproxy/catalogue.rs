//! The format of `catalogue.toml`, and the cases that it generates.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Result;
use serde::Deserialize;

use super::clients::Workload;
use super::comparison::{Aspect, Spread};
use super::servers::Action;

/// The port of the first case. Each case has its own, at both balancers and at its servers.
const FIRST_PORT: u16 = 8000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Catalogue {
    /// Names of the cases that CI runs.
    pub(super) sample: Vec<String>,
    setups: Vec<Setup>,
    faults: Vec<Fault>,
    pub(super) differences: Vec<Difference>,
    /// Rows of the guide without a case, by the reason.
    untested: BTreeMap<String, Vec<String>>,
}

/// A configuration of HAProxy. `redirector convert` makes the cluster's from it.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Setup {
    name: String,
    /// The first words of the guide's rows that it tests.
    rows: Vec<String>,
    /// Lines of HAProxy's `listen` section.
    pub(super) haproxy: Vec<String>,
    /// Whether the converted pool is then changed from source NAT to mode `l2`.
    pub(super) is_dsr: bool,
    /// The options of each `server` line. By default, three servers without options.
    pub(super) servers: Option<Vec<String>>,
    pub(super) addressing: Addressing,
    /// The pool's number of further services, which come first and have no clients.
    pub(super) other_ports: u16,
    pub(super) database: Option<Database>,
    pub(super) workload: Workload,
    pub(super) spread: Spread,
}

/// How the balancers address the servers.
#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Addressing {
    #[default]
    Ipv4,
    Ipv6,
    Name,
}

/// A database for the probes of the first server. It fails together with that host's nginx.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Database {
    pub(super) port: u16,
    /// Runs it in the foreground, in a directory of its own.
    pub(super) script: String,
}

/// A way in which servers fail.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Fault {
    pub(super) name: String,
    /// The first words of its row in the guide.
    row: String,
    /// The setups on which it has an effect. By default, all.
    setups: Option<Vec<String>>,
    /// How many servers fail.
    pub(super) victims: usize,
    pub(super) begin: Vec<Action>,
    pub(super) repair: Vec<Action>,
}

/// A difference that the guide states. Without `setups` or `faults`, it holds for all.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Difference {
    pub(super) quote: String,
    setups: Option<Vec<String>>,
    faults: Option<Vec<String>>,
    aspects: Vec<Aspect>,
}

pub(super) struct Case<'a> {
    pub(super) setup: &'a Setup,
    pub(super) fault: &'a Fault,
    pub(super) port: u16,
}

impl Catalogue {
    pub(super) fn read() -> Result<Self> {
        let text = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/haproxy/catalogue.toml"))?;
        Ok(toml::from_str(&text)?)
    }

    /// Returns each setup with each fault, grouped by fault.
    pub(super) fn cases(&self) -> Vec<Case<'_>> {
        let pairs = self.faults.iter().flat_map(|fault| self.setups.iter().map(move |setup| (fault, setup)));
        let pairs = pairs.filter(|(fault, setup)| selects(&fault.setups, &setup.name));
        pairs.zip(FIRST_PORT..).map(|((fault, setup), port)| Case { setup, fault, port }).collect()
    }

    /// Returns the first words of all rows that have a case or a reason.
    pub(super) fn rows(&self) -> impl Iterator<Item = &String> {
        let of_setups = self.setups.iter().flat_map(|setup| &setup.rows);
        let of_faults = self.faults.iter().map(|fault| &fault.row);
        of_setups.chain(of_faults).chain(self.untested.values().flatten())
    }
}

impl Case<'_> {
    /// Returns its name, which its pool and its section of HAProxy's file have too.
    pub(super) fn name(&self) -> String {
        format!("{}-{}", self.setup.name, self.fault.name)
    }
}

impl Difference {
    pub(super) fn covers(&self, case: &Case, aspect: Aspect) -> bool {
        selects(&self.setups, &case.setup.name)
            && selects(&self.faults, &case.fault.name)
            && self.aspects.contains(&aspect)
    }
}

fn selects(names: &Option<Vec<String>>, name: &String) -> bool {
    names.as_ref().is_none_or(|names| names.contains(name))
}
