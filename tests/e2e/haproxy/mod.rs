//! Differential test: the same servers, clients and fault behind HAProxy and behind a cluster.
//!
//! A case is a setup from `haproxy.md` with a fault; `catalogue.toml` lists both. The cluster gets the setup from
//! `redirector convert`. Its clients must not fare worse than HAProxy's, unless the guide states the difference. Both
//! balancers serve at the same time, so a busy machine slows down both.

mod balancers;
mod catalogue;
mod clients;
mod comparison;
mod conversion;
mod servers;

use std::time::Instant;
use std::{io, thread};

use anyhow::{Result, ensure};
use lab::testbed::{Lab, Topology};
use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::catalogue::{Case, Catalogue};
use self::clients::Observation;
use self::servers::Servers;
use crate::harness::examples::with_logs;

const GUIDE: &str = include_str!("../../../redirector/docs/haproxy.md");

/// Cases that run side by side. With twice as many, the clients fall behind on two busy CPUs.
const CASES_PER_LAB: usize = 25;

#[test]
fn every_row_of_the_guide_has_a_case_or_a_reason() -> Result<()> {
    let catalogue = Catalogue::read()?;
    let tables = GUIDE.split("\n\n").filter(|paragraph| paragraph.starts_with('|'));
    let rows = tables.flat_map(|table| table.lines().skip(2));
    // A row with an empty first cell is about nginx alone.
    let rows: Vec<&str> = rows.map(|row| row[1..].trim_start()).filter(|row| !row.starts_with('|')).collect();

    for row in &rows {
        ensure!(catalogue.rows().any(|start| row.starts_with(start)), "catalogue.toml lacks this row: {row}");
    }
    for start in catalogue.rows() {
        ensure!(rows.iter().any(|row| row.starts_with(start)), "no row of the guide starts with: {start}");
    }
    for difference in &catalogue.differences {
        ensure!(rows.iter().any(|row| row.contains(&difference.quote)), "no row says: {}", difference.quote);
    }
    Ok(())
}

#[test]
fn clients_fare_no_worse_in_a_sample_of_cases() -> Result<()> {
    let catalogue = Catalogue::read()?;
    let mut cases = catalogue.cases();
    cases.retain(|case| catalogue.sample.contains(&case.name()));
    ensure!(cases.len() == catalogue.sample.len(), "the sample names an unknown case");
    compare(&catalogue, &cases, "haproxy")
}

mod long {
    use super::*;

    #[test]
    fn clients_fare_no_worse_in_any_case() -> Result<()> {
        let catalogue = Catalogue::read()?;
        compare(&catalogue, &catalogue.cases(), "haproxyall")
    }
}

/// Runs all cases, and fails with the differences that the guide does not state.
fn compare(catalogue: &Catalogue, cases: &[Case], lab_name: &str) -> Result<()> {
    let mut unstated = Vec::new();
    for batch in cases.chunks(CASES_PER_LAB) {
        for (case, observation) in batch.iter().zip(observe(batch, lab_name)?) {
            println!("{}: {}", case.name(), comparison::summary(&observation));
            ensure!(comparison::is_conclusive(&observation), "inconclusive: HAProxy does not serve {}", case.name());
            for (aspect, figures) in comparison::differences(case.setup.spread, &observation) {
                match catalogue.differences.iter().find(|difference| difference.covers(case, aspect)) {
                    Some(difference) => println!("  {aspect:?}: {figures}. The guide says: {}", difference.quote),
                    None => {
                        println!("  {aspect:?}: {figures}. NOT IN THE GUIDE");
                        unstated.push(format!("{}: {aspect:?}: {figures}", case.name()));
                    }
                }
            }
        }
    }
    ensure!(unstated.is_empty(), "{} differences in {} cases:\n{}", unstated.len(), cases.len(), unstated.join("\n"));
    Ok(())
}

/// Runs cases side by side in a new lab, and returns what the clients of each saw.
fn observe(cases: &[Case], lab_name: &str) -> Result<Vec<Observation>> {
    let groups = Servers::for_each_fault(cases);
    let backends = groups.iter().flat_map(|servers| servers.hosts).fold(balancers::HAPROXY_HOST, u8::max);
    let lab = Lab::up(&Topology { nodes: 2, backends, ..Topology::for_test(lab_name) })?;
    with_logs(&lab, run(&lab, &groups))
}

fn run(lab: &Lab, groups: &[Servers]) -> Result<Vec<Observation>> {
    reserve_files()?;
    servers::start(lab, groups)?;
    let frontends = balancers::start(lab, groups)?;

    let start = Instant::now();
    thread::scope(|scope| {
        let faults: Vec<_> =
            groups.iter().map(|servers| scope.spawn(move || servers.fail_and_recover(lab, start))).collect();
        let observations = lab.client().run(|| clients::run(&frontends, start))?;
        faults.into_iter().try_for_each(|fault| fault.join().expect("a fault does not panic"))?;
        observations
    })
}

/// Makes room for the clients' sockets. The servers inherit the limit.
fn reserve_files() -> Result<()> {
    const FILES: i32 = 10_000;
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    // Each growth of the table of files waits for RCU, which would stall all clients for seconds on a busy machine.
    fcntl_dupfd_cloexec(io::stderr(), FILES)?;
    Ok(())
}
