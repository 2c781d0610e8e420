//! Runs threads under `shuttle` in every order that has at most a given number of preemptions.
//!
//! Two things keep the search small:
//! - A thread is preempted only before a word that some execution changes. The order of other accesses has no effect.
//!   The search learns these words, and starts again when it finds another one.
//! - All executions use the same tables. Each one's changes are undone after it.

use std::cell::RefCell;
use std::time::Duration;

use redirector_ebpf::atomic::interleave;
use shuttle::scheduler::{Schedule, Scheduler, Task, TaskId};
use shuttle::{Config, Runner};

/// Most races need one preemption or two (Musuvathi and Qadeer, PLDI 2007).
const PREEMPTIONS: usize = 2;

/// Environment variable that sets another bound. Each step takes about ten times as long.
const PREEMPTIONS_ENV: &str = "PREEMPTIONS";

thread_local! {
    /// `shuttle` runs all its threads on the thread of the test, so they share this.
    static MEMORY: RefCell<Memory> = RefCell::default();
}

/// What the hooks have seen of the shared words.
#[derive(Default)]
struct Memory {
    /// The word of the last access, with its value before.
    last: Option<(*mut u64, u64)>,
    /// The changes of this execution: each word, with its value before.
    undo_log: Vec<(*mut u64, u64)>,
    /// The words before which threads are preempted, sorted.
    contended: Vec<*mut u64>,
    /// Words that racing threads have changed, and that are not in `contended` yet.
    newly_contended: Vec<*mut u64>,
    is_racing: bool,
}

impl Memory {
    /// Notes whether the last access has changed its word.
    fn finish_access(&mut self) {
        let Some((word, before)) = self.last.take() else { return };
        if read(word) == before {
            return;
        }
        self.undo_log.push((word, before));
        if self.is_racing && self.contended.binary_search(&word).is_err() {
            self.newly_contended.push(word);
        }
    }

    fn set_racing(&mut self, is_racing: bool) {
        self.finish_access();
        self.is_racing = is_racing;
    }

    fn undo(&mut self) {
        self.finish_access();
        for (word, before) in self.undo_log.drain(..).rev() {
            // SAFETY: as in `read`. Shared words may change at any time.
            unsafe { word.write_volatile(before) };
        }
    }

    /// Returns whether there were new contended words.
    fn learn(&mut self) -> bool {
        let has_news = !self.newly_contended.is_empty();
        self.contended.append(&mut self.newly_contended);
        self.contended.sort_unstable();
        self.contended.dedup();
        has_news
    }
}

fn read(word: *mut u64) -> u64 {
    // SAFETY: the hook gets aligned words of the tables, which outlive the search. Only this thread uses them.
    unsafe { word.read_volatile() }
}

fn before_access(word: *mut u64) {
    let may_switch = MEMORY.with_borrow_mut(|memory| {
        memory.finish_access();
        memory.is_racing && memory.contended.binary_search(&word).is_ok()
    });
    if may_switch {
        // Unlike `yield_now`, this does not ask the scheduler for another thread.
        shuttle::thread::sleep(Duration::ZERO);
    }
    MEMORY.with_borrow_mut(|memory| {
        memory.finish_access();
        memory.last = Some((word, read(word)));
    });
}

/// A point at which the scheduler had several threads to choose from.
struct Choice {
    taken: usize,
    options: usize,
}

/// A depth-first search. A switch away from a thread that could go on is a preemption.
#[derive(Default)]
struct BoundedSearch {
    bound: usize,
    /// The choices of this execution. Those from `depth` on are still to be repeated.
    choices: Vec<Choice>,
    depth: usize,
    preemptions: usize,
    has_started: bool,
}

impl Scheduler for BoundedSearch {
    fn new_execution(&mut self) -> Option<Schedule> {
        if MEMORY.with_borrow_mut(Memory::learn) {
            self.choices.clear();
        } else if self.has_started {
            while self.choices.pop_if(|choice| choice.taken + 1 == choice.options).is_some() {}
            self.choices.last_mut()?.taken += 1;
        }
        self.has_started = true;
        self.depth = 0;
        self.preemptions = 0;
        Some(Schedule::new(0))
    }

    fn next_task(&mut self, runnable: &[&Task], current: Option<TaskId>, _is_yielding: bool) -> Option<TaskId> {
        // The main thread only starts and joins the others, so it runs whenever it can.
        let main = TaskId::from(0);
        if runnable.iter().any(|task| task.id() == main) {
            return Some(main);
        }
        let running = runnable.iter().position(|task| Some(task.id()) == current);
        if runnable.len() == 1 || running.is_some() && self.preemptions == self.bound {
            return Some(runnable[running.unwrap_or(0)].id());
        }

        if self.depth == self.choices.len() {
            self.choices.push(Choice { taken: 0, options: runnable.len() });
        }
        let taken = self.choices[self.depth].taken;
        self.depth += 1;
        self.preemptions += usize::from(running.is_some() && taken != 0);
        Some(runnable[(running.unwrap_or(0) + taken) % runnable.len()].id())
    }

    fn next_u64(&mut self) -> u64 {
        0
    }
}

/// Runs two functions at the same time, and returns their results. Call it within [`explore`].
pub(crate) fn race<A: Send, B: Send>(first: impl FnOnce() -> A + Send, second: impl FnOnce() -> B + Send) -> (A, B) {
    MEMORY.with_borrow_mut(|memory| memory.set_racing(true));
    let results = shuttle::thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = scope.spawn(second);
        (first.join().expect("the first thread ends"), second.join().expect("the second thread ends"))
    });
    MEMORY.with_borrow_mut(|memory| memory.set_racing(false));
    results
}

/// Runs a scenario once for each order of its [`race`]. Each time, the shared words of `tables` are as they are now.
pub(crate) fn explore<T: Send + Sync + 'static>(tables: T, scenario: impl Fn(&T) + Send + Sync + 'static) {
    let bound = std::env::var(PREEMPTIONS_ENV).map_or(PREEMPTIONS, |text| text.parse().expect("a number"));
    let search = BoundedSearch { bound, ..BoundedSearch::default() };
    MEMORY.take();
    let executions = Runner::new(search, Config::new()).run(move || {
        interleave::set_hook(Some(before_access));
        scenario(&tables);
        interleave::set_hook(None);
        MEMORY.with_borrow_mut(Memory::undo);
    });

    let contended = MEMORY.take().contended.len();
    println!("{executions} executions, {contended} contended words");
    assert!(contended > 0, "the threads have changed no shared word");
}
