//! Runs the converted commands.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use super::{assert_has, converted, losses, valid};
use crate::Source;
use crate::keepalived::scripts::in_shell;
use crate::keepalived::{read_site, syntax};
use crate::site::Hook;

/// A directory with the program `record`, which appends its user, groups and arguments to a log.
struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str) -> Self {
        let scratch = Self(env::temp_dir().join(format!("convert-{name}-{}", process::id())));
        fs::create_dir(&scratch.0).unwrap();
        fs::set_permissions(&scratch.0, Permissions::from_mode(0o755)).unwrap();
        let log = scratch.write("log", "", 0o666);
        let record = format!("#!/bin/sh\nprintf '%s\\n' \"$(id -u) $(id -G) $(printf '[%s]' \"$@\")\" >>{log}\n");
        scratch.write("record", &record, 0o755);
        scratch
    }

    /// Returns the path of the new file.
    fn write(&self, name: &str, text: &str, mode: u32) -> String {
        let path = self.0.join(name);
        // A process that another test forks would inherit an open file, which then cannot be executed.
        let written = Command::new("sh").args(["-c", "printf %s \"$1\" >\"$2\"", "sh", text]).arg(&path).status();
        assert!(written.unwrap().success());
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        path.display().to_string()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.0.join("log")).unwrap()
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", format!("{}:/usr/bin:/bin:/usr/sbin:/sbin", self.0.display()));
        command.stdout(Stdio::null());
        command
    }

    /// Runs the probes of a file, and its hooks for an event. Returns whether each probe has passed.
    fn run(&self, text: &str, event: &str) -> Vec<bool> {
        valid(&[text]);
        let parsed = syntax::parse(&[Source { path: "n1".into(), text: text.into() }], &|_: &Path| Ok(Vec::new()));
        let (site, hooks) = read_site(&parsed, &[], |_, _| {});
        let passes = |words: &Vec<String>| {
            let variables = [
                ("REDIRECTOR_EVENT", event),
                ("REDIRECTOR_SUBJECT", "192.0.2.10"),
                ("REDIRECTOR_ADDRESS", "192.0.2.21"),
            ];
            self.command(&words[0]).args(&words[1..]).envs(variables).status().unwrap().success()
        };
        for Hook { script, .. } in &hooks[0] {
            assert!(passes(&in_shell(script)), "a hook that fails would run again");
        }
        site.check_commands().into_iter().map(passes).collect()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn instance(lines: &str) -> String {
    format!("vrrp_instance v {{\ninterface lo\nvirtual_ipaddress {{ 192.0.2.10 }}\n{lines}\n}}\n")
}

#[test]
fn pgrep_finds_no_process_that_runs_it() {
    let scratch = Scratch::new("pgrep");
    let pgrep = format!("pgrep -f absent.*{}x|absent-{0}", process::id());
    let scripts = format!("vrrp_script s {{ script \"{pgrep}\" }}\nvrrp_script t {{ script \"record t\" }}\n");
    for tracked in ["s", "s\nt", "t\ns"] {
        assert_eq!(scratch.run(&(scripts.clone() + &instance(&format!("track_script {{ {tracked} }}"))), ""), [false]);
    }
    assert_eq!(scratch.log().matches("[t]").count(), 2, "a script runs also after another has failed");

    let misc = format!(
        "virtual_server 192.0.2.10 80 {{ real_server 192.0.2.21 {{ MISC_CHECK {{ misc_path \"{pgrep} -d 192.0.2.21\""
    );
    assert_eq!(scratch.run(&misc, ""), [false]);
}

#[test]
fn each_role_runs_its_own_script_and_then_the_generic_one() {
    let scratch = Scratch::new("roles");
    let scripts = ["master", "backup", "fault"].map(|state| format!("notify_{state} \"record {state}\"\n"));
    let text = instance(&(scripts.concat() + "notify \"sh -c 'record $*; exit 1' sh\""));
    for event in ["vip-standby", "vip-active", "vip-released", "vip-fault"] {
        scratch.run(&text, event);
    }
    let log = scratch.log();
    let calls: Vec<&str> = log.lines().filter_map(|line| line.rsplit(' ').next()).collect();
    let generic = |state| format!("[INSTANCE][v][{state}][100]");
    assert_eq!(calls, ["[backup]", &generic("BACKUP"), "[master]", &generic("MASTER"), "[fault]", &generic("FAULT")]);
}

#[test]
fn long_scripts_are_joined() {
    let scratch = Scratch::new("long");
    let word = "é".repeat(190);
    let scripts = ["a", "b", "c"].map(|name| format!("vrrp_script {name} {{ script \"record {name}{word}\" }}\n"));
    assert_eq!(scratch.run(&(scripts.concat() + &instance("track_script { a\nb\nc }")), ""), [true]);
    assert_eq!(scratch.log().matches(&word).count(), 3);
}

#[test]
fn script_that_keepalived_cannot_run_is_named() {
    for script in ["exit 0", "[[ -f /a ]]", "A=1 check", "/bin/echo 'a"] {
        let site =
            converted(&[&(format!("vrrp_script s {{ script \"{script}\" }}\n") + &instance("track_script { s }"))]);
        assert_has(losses(&site), &["vrrp_script s"]);
        assert!(!site.cluster.contains("[vip.probe]"), "{script}");
    }
}

/// Returns a file whose scripts all call `record`, and their number.
fn recording_file(scratch: &Scratch) -> (String, usize) {
    // keepalived's search in `PATH` works only for root.
    let record = scratch.0.join("record").display().to_string();
    let mut scripts = vec![
        format!("{record}   absolute"),
        "record a | b && c; d > e $HOME `id` * ~ #f".to_owned(),
        "record 'a  b' c'd e'f '' {g}".to_owned(),
        "sh -c 'record shell $((1 + 2)) && record second'".to_owned(),
    ];
    // Later versions read backslashes only once.
    let version = scratch.command("keepalived").arg("--version").output().expect("keepalived is installed");
    if String::from_utf8_lossy(&version.stderr).contains("v2.2.") {
        scripts.push(r#"record \"a b\" c\\ d e\ f 'g\\'h' \\\\i \\x41\\101\\t\\cA\\E"#.to_owned());
    }
    let mut text = String::new();
    let mut names = String::new();
    for (number, script) in scripts.iter().enumerate() {
        text += &format!("vrrp_script s{number} {{\nscript \"{script}\"\ninterval 60\n}}\n");
        names += &format!("s{number}\n");
    }
    text += &format!(
        "global_defs {{\nscript_user root\n}}\n\
         vrrp_sync_group g {{\ngroup {{\nv\nw\n}}\nnotify \"record group\"\n}}\n\
         vrrp_instance v {{\ninterface one\nvirtual_router_id 1\nadvert_int 0.1\nversion 3\n\
         virtual_ipaddress {{\n192.0.2.10\n}}\ntrack_script {{\n{names}}}\n\
         notify_master \"{record} 'as nobody' $USER\" nobody\nnotify \"{record} instance\" nobody daemon\n}}\n\
         vrrp_instance w {{\ninterface one\nvirtual_router_id 2\nadvert_int 0.1\nversion 3\n\
         virtual_ipaddress {{\n192.0.2.11\n}}\n}}\n"
    );
    // The shell records twice, and there are three notify scripts.
    (text, scripts.len() + 4)
}

#[test]
#[ignore = "needs root"]
fn scripts_get_the_same_arguments_and_users_as_under_keepalived() {
    let scratch = Scratch::new("keepalived");
    let (text, count) = recording_file(&scratch);
    let calls = || -> BTreeSet<String> {
        let log = scratch.log();
        log.lines().filter(|line| !line.contains("[BACKUP]") && !line.contains("[FAULT]")).map(str::to_owned).collect()
    };
    scratch.run(&text, "vip-active");
    let ours = calls();
    let file = scratch.write("keepalived.conf", &text, 0o644);
    scratch.write("log", "", 0o666);

    // The shell ends with its input, and takes all processes of its namespace along.
    let program = "mount -t tmpfs run /run && ip link add name one up type veth peer name two && ip link set two up && \
                   ip address add 192.0.2.1/24 dev one || exit; keepalived -nlPG -f \"$0\" & read line";
    let mut command = scratch.command("unshare");
    command.args(["--net", "--pid", "--fork", "--mount-proc", "sh", "-c", program, &file]);
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while calls().len() < count && Instant::now() < deadline && child.try_wait().unwrap().is_none() {
        thread::sleep(Duration::from_millis(50));
    }
    let theirs = calls();
    let output = child.wait_with_output().unwrap();
    assert_eq!((&ours, ours.len()), (&theirs, count), "{}", String::from_utf8_lossy(&output.stderr));
}
