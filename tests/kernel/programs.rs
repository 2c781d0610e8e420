//! Checks that every BPF program passes the verifier, runs, and is within its cost budget.

use std::env;
use std::ops::RangeInclusive;

use aya::Ebpf;
use aya::programs::{TestRun as _, TestRunOptions, Xdp};
use etherparse::PacketBuilder;
use lab::budget::{self, Cost, Costs};
use object::{Object as _, ObjectSection as _, ObjectSymbol as _};
use redirector_dataplane::program::load;

use crate::object::Code;

/// `XDP_DROP` to `XDP_REDIRECT`. `XDP_ABORTED` (0) is not valid here.
const VERDICTS: RangeInclusive<u32> = 1..=4;

const ROOT: &str = "loading BPF programs needs root: run `cargo xtask test` as root";

/// Limit of Linux 6.1. Newer kernels round frames less.
const STACK_LIMIT: u64 = 512;

#[test]
fn all_programs_load_run_and_stay_within_budget() {
    assert!(redirector_base::process::is_root(), "{ROOT}");
    let code = Code::of(redirector_object::OBJECT);
    let mut object = Ebpf::load(redirector_object::OBJECT).unwrap_or_else(|error| panic!("load the object: {error:?}"));
    let packet = datagram();
    let mut costs = Costs::new();
    for (name, program) in object.programs_mut() {
        let program: &mut Xdp = program.try_into().unwrap_or_else(|error| panic!("{name} is not XDP: {error}"));
        program.load().unwrap_or_else(|error| panic!("load {name}: {error}"));
        let info = program.info().unwrap_or_else(|error| panic!("get the info of {name}: {error}"));
        let verified_instructions =
            info.verified_instruction_count().expect("this kernel reports verified instructions");
        let cost = Cost { stack_bytes: code.stack(name), verified_instructions };
        println!("{}", cost.line(name));
        costs.insert(name.to_owned(), cost);
        let mut output = [0; 512];
        let options =
            TestRunOptions { data_in: Some(&packet), data_out: Some(&mut output), repeat: 1, ..Default::default() };
        let result = program.test_run(options).unwrap_or_else(|error| panic!("run {name}: {error:?}"));
        assert!(VERDICTS.contains(&result.return_value), "{name} returned {}", result.return_value);
    }
    let deep: Vec<_> = costs.iter().filter(|(_, cost)| cost.stack_bytes > STACK_LIMIT).map(|(name, _)| name).collect();
    assert!(deep.is_empty(), "programs with more than {STACK_LIMIT} bytes of stack, the limit of Linux 6.1: {deep:?}");
    if env::var_os(budget::RECORD_ENV).is_none() {
        check_budget(&costs);
    }
}

fn check_budget(costs: &Costs) {
    let budget = budget::budget().expect("the budget is well formed and within its cap");
    assert!(
        costs.keys().eq(budget.keys()),
        "the budget lists other programs; update it with `cargo xtask test --record`"
    );
    for (name, cost) in costs {
        let allowed = budget[name];
        assert!(
            cost.max(allowed) == allowed,
            "{name} costs {cost:?}, and the budget is {allowed:?}; \
             if that is necessary, run `cargo xtask test --record`"
        );
    }
}

#[test]
fn rejected_program_is_reported_with_verifier_message() {
    assert!(redirector_base::process::is_root(), "{ROOT}");
    /// `r0 = r5`, where r5 has no value.
    const READ_UNSET_REGISTER: [u8; 8] = [0xbf, 0x50, 0, 0, 0, 0, 0, 0];
    let mut image = redirector_object::OBJECT.to_vec();
    let start = first_instruction("redirector_pass");
    image[start..start + 8].copy_from_slice(&READ_UNSET_REGISTER);
    let mut object = Ebpf::load(&image).unwrap_or_else(|error| panic!("load the object: {error:?}"));
    let error = load::program(&mut object, "redirector_pass").expect_err("the program reads an unset register");
    let printed = format!("{:#}", anyhow::Error::new(error));
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("the kernel names its release");
    for part in ["`redirector_pass`", release.trim(), "R5 !read_ok"] {
        assert!(printed.contains(part), "{part} is not in: {printed}");
    }
}

/// Returns the offset of a program in the object file.
fn first_instruction(program: &str) -> usize {
    let file = object::File::parse(redirector_object::OBJECT).expect("the object is ELF");
    let symbol = file.symbols().find(|symbol| symbol.name() == Ok(program)).expect("the program has a symbol");
    let section =
        symbol.section_index().and_then(|index| file.section_by_index(index).ok()).expect("it is in a section");
    let (start, _) = section.file_range().expect("the section is in the file");
    usize::try_from(start + symbol.address()).expect("an offset fits")
}

fn datagram() -> Vec<u8> {
    let ours = [2, 0, 0, 0, 0, 1];
    let theirs = [2, 0, 0, 0, 0, 2];
    let mut packet = Vec::new();
    PacketBuilder::ethernet2(theirs, ours)
        .ipv4([192, 0, 2, 1], [198, 51, 100, 1], 64)
        .udp(40_000, 53)
        .write(&mut packet, b"anyone there?")
        .expect("a vector takes any packet");
    packet
}
