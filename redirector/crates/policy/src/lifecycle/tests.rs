//! The rules under virtual time. `tests/simulation/standby/` runs them together with the lease.

use super::*;

const TIMEOUTS: Timeouts =
    Timeouts { start: Duration::from_secs(25), keepalive: Duration::from_secs(2), stop: Duration::from_secs(40) };
const ACTIVE: Goal = Goal::Active(Token(1));

/// An application that does what the test sets, and records each call with its second.
#[derive(Default)]
struct Script {
    second: u64,
    calls: Vec<String>,
    is_alive: bool,
    has_exited: bool,
    outlives_kill: bool,
    /// The hook that fails, and the one that hangs.
    failing: &'static str,
    hanging: &'static str,
    hook: &'static str,
}

impl Script {
    fn note(&mut self, call: &str) -> Result<(), String> {
        self.calls.push(format!("{call} {}", self.second));
        Ok(())
    }

    /// Takes a step in each second before `until`, and returns the calls.
    fn run(&mut self, lifecycle: &mut Lifecycle, goal: Goal, until: u64) -> String {
        while self.second < until {
            let now = Time::from_secs(self.second);
            lifecycle.step(self, goal, None, now);
            self.second += 1;
        }
        std::mem::take(&mut self.calls).join(", ")
    }
}

impl Runner for Script {
    fn start(&mut self, _: Option<Token>) -> Result<(), String> {
        self.note("start")
    }

    fn promote(&mut self, _: Token) -> Result<(), String> {
        self.hook = "promote";
        self.note("promote")
    }

    fn demote(&mut self) -> Result<(), String> {
        self.hook = "demote";
        self.note("demote")
    }

    fn has_changed(&mut self) -> Result<bool, String> {
        if self.hook == self.failing { Err("it has failed".to_owned()) } else { Ok(self.hook != self.hanging) }
    }

    fn is_seen(&mut self) -> bool {
        self.is_alive
    }

    fn exit(&mut self) -> Option<String> {
        self.has_exited.then(|| "it has exited".to_owned())
    }

    fn terminate(&mut self) {
        self.note("terminate").unwrap();
    }

    fn kill(&mut self) {
        self.note("kill").unwrap();
    }

    fn have_ended(&mut self) -> bool {
        !self.outlives_kill
    }
}

/// Returns an application that serves, in second 5.
fn serving(promotion: Promotion) -> (Lifecycle, Script) {
    let mut lifecycle = Lifecycle::new(promotion, TIMEOUTS);
    let mut script = Script { is_alive: true, ..Script::default() };
    script.run(&mut lifecycle, ACTIVE, 5);
    assert_eq!(lifecycle.activity(), Activity::Serving);
    (lifecycle, script)
}

#[test]
fn each_event_of_a_serving_application_has_its_response() {
    use Promotion::{Event, Hook, Start};
    let exits: fn(&mut Script) = |it| it.has_exited = true;
    let hangs: fn(&mut Script) = |it| it.is_alive = false;
    let lingers: fn(&mut Script) = |it| (it.has_exited, it.outlives_kill) = (true, true);
    let slow_demote: fn(&mut Script) = |it| it.hanging = "demote";
    let nothing: fn(&mut Script) = |_| ();
    for (promotion, event, goal, until, calls, activity) in [
        (Start, nothing, ACTIVE, 99, "", Activity::Serving),
        (Start, exits, ACTIVE, 6, "kill 5", Activity::Idle),
        (Start, hangs, ACTIVE, 9, "kill 7, start 8", Activity::Changing),
        (Start, lingers, ACTIVE, 6, "kill 5", Activity::Changing),
        (Start, lingers, Goal::Off, 7, "kill 5", Activity::Idle),
        (Start, hangs, Goal::Off, 45, "terminate 5", Activity::Changing),
        (Start, nothing, Goal::Standby, 99, "terminate 5, kill 45", Activity::Idle),
        (Event, nothing, Goal::Standby, 99, "demote 5", Activity::Idle),
        (Event, exits, Goal::Off, 99, "kill 5", Activity::Idle),
        (Event, slow_demote, Goal::Off, 99, "demote 5, kill 45", Activity::Idle),
        (Hook, nothing, Goal::Off, 6, "demote 5, terminate 5", Activity::Idle),
        (Hook, exits, Goal::Off, 99, "kill 5, demote 5, kill 5", Activity::Idle),
        (Hook, hangs, ACTIVE, 8, "kill 7, demote 7, kill 7", Activity::Idle),
        (Hook, slow_demote, Goal::Off, 46, "demote 5, kill 45, demote 45", Activity::Demoting),
        (Hook, slow_demote, Goal::Off, 86, "demote 5, kill 45, demote 45, kill 85", Activity::Stuck),
    ] {
        let (mut lifecycle, mut script) = serving(promotion);
        event(&mut script);
        assert_eq!(
            (&*script.run(&mut lifecycle, goal, until), lifecycle.activity()),
            (calls, activity),
            "{promotion:?}"
        );
    }
}

#[test]
fn first_keepalive_may_take_the_start_timeout() {
    let mut lifecycle = Lifecycle::new(Promotion::Start, TIMEOUTS);
    let mut script = Script::default();
    assert_eq!(script.run(&mut lifecycle, ACTIVE, 47), "start 0, kill 26, start 27");
    script.is_alive = true;
    assert_eq!((&*script.run(&mut lifecycle, ACTIVE, 99), lifecycle.activity()), ("", Activity::Serving));
}

#[test]
fn demote_follows_every_promote_until_it_succeeds() {
    let mut lifecycle = Lifecycle::new(Promotion::Hook, TIMEOUTS);
    let mut script = Script { is_alive: true, failing: "promote", ..Script::default() };
    assert_eq!(script.run(&mut lifecycle, ACTIVE, 2), "start 0, promote 1, kill 1, demote 1, kill 1");

    let (mut lifecycle, mut script) = serving(Promotion::Hook);
    script.hanging = "demote";
    lifecycle.step(&mut script, Goal::Standby, Some(Time::from_secs(5)), Time::from_secs(5));
    assert_eq!(script.calls, ["kill 5", "demote 5"], "the lease has ended");
    assert!(!lifecycle.may_act() && lifecycle.activity() == Activity::Demoting);

    let mut lifecycle = Lifecycle::new(Promotion::Hook, TIMEOUTS);
    let mut script = Script::default();
    lifecycle.inherit_promotion();
    script.failing = "demote";
    assert_eq!(script.run(&mut lifecycle, ACTIVE, 4), "demote 0, kill 0, demote 1, kill 1, demote 3, kill 3");
    assert!(
        lifecycle.activity() == Activity::Stuck && !lifecycle.is_off() && !lifecycle.is_eligible(Time::from_secs(9))
    );
    script.failing = "";
    assert_eq!(script.run(&mut lifecycle, Goal::Standby, 8), "demote 7, kill 7, start 7");
    assert_eq!(lifecycle.activity(), Activity::Idle);
}

/// Runs until a second, and returns the seconds of the starts and of the changes of the service.
fn supervise(lifecycle: &mut Lifecycle, script: &mut Script, is_out: &mut bool, until: u64) -> (Vec<u64>, Vec<u64>) {
    let mut starts = Vec::new();
    let mut changes = Vec::new();
    for second in script.second..until {
        if script.run(lifecycle, ACTIVE, second + 1).contains("start") {
            starts.push(second);
        }
        if let Some(change) = lifecycle.service_change(*is_out, 3) {
            *is_out = change != ServiceChange::PutBack;
            changes.push(second);
        }
    }
    (starts, changes)
}

#[test]
fn restarts_are_delayed_and_failures_take_out_once() {
    let mut lifecycle = Lifecycle::new(Promotion::Start, TIMEOUTS);
    let mut script = Script { has_exited: true, is_alive: true, ..Script::default() };
    let mut is_out = false;
    assert_eq!(supervise(&mut lifecycle, &mut script, &mut is_out, 99), (vec![0, 1, 3, 7, 15, 31, 61, 91], vec![3]));
    script.has_exited = false;
    assert_eq!(supervise(&mut lifecycle, &mut script, &mut is_out, 200), (vec![121], vec![128]));
    script.has_exited = true;
    assert_eq!(supervise(&mut lifecycle, &mut script, &mut is_out, 205), (vec![201, 203], vec![203]));
}

#[test]
fn out_of_service_at_start_is_put_back_once_healthy() {
    let mut lifecycle = Lifecycle::new(Promotion::Start, TIMEOUTS);
    let mut script = Script { has_exited: true, ..Script::default() };
    let mut is_out = true;
    assert_eq!(supervise(&mut lifecycle, &mut script, &mut is_out, 10).1, [0; 0], "it is already out of service");
    script.has_exited = false;
    script.is_alive = true;
    assert_eq!(supervise(&mut lifecycle, &mut script, &mut is_out, 99), (vec![15], vec![22]));
}
