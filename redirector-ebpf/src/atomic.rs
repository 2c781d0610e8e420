//! A 64-bit word in a map, read and written without a lock by XDP on every CPU and by the agent.

use core::cell::UnsafeCell;
#[cfg(not(target_arch = "bpf"))]
use core::sync::atomic::{AtomicU64, Ordering, fence};

/// A shared 64-bit word.
///
/// `core::sync::atomic` cannot be used: the BPF back end rejects its loads and stores. Aligned 64-bit accesses are
/// atomic on every machine that runs BPF.
///
/// On the host, loads acquire and stores release. In BPF, an Arm CPU may reorder them: see [`Self::fence`], and
/// "Memory order" in `redirector/docs/developers/design.md`.
#[repr(transparent)]
#[derive(Default)]
pub struct SharedU64(UnsafeCell<u64>);

// SAFETY: every access below is one aligned 64-bit access or an atomic instruction.
unsafe impl Sync for SharedU64 {}

impl SharedU64 {
    /// Creates a word with this value.
    pub const fn new(value: u64) -> Self {
        Self(UnsafeCell::new(value))
    }

    /// Returns the value.
    #[inline(always)]
    pub fn load(&self) -> u64 {
        #[cfg(target_arch = "bpf")]
        {
            // SAFETY: the pointer is valid and aligned; volatile keeps the read in one piece.
            unsafe { self.0.get().read_volatile() }
        }
        #[cfg(not(target_arch = "bpf"))]
        {
            self.atomic().load(Ordering::Acquire)
        }
    }

    /// Returns a recent value. The compiler may drop the read, or reuse an earlier one.
    #[inline(always)]
    pub fn peek(&self) -> u64 {
        // SAFETY: the pointer is valid and aligned, and BPF reads a word in one piece.
        if cfg!(target_arch = "bpf") { unsafe { self.0.get().read() } } else { self.load() }
    }

    /// Replaces the value unconditionally.
    #[inline(always)]
    pub fn store(&self, value: u64) {
        #[cfg(target_arch = "bpf")]
        // SAFETY: as in `load`.
        unsafe {
            self.0.get().write_volatile(value);
        }
        #[cfg(not(target_arch = "bpf"))]
        self.atomic().store(value, Ordering::Release);
    }

    /// Makes the load before it acquire, and the store after it release.
    ///
    /// BPF in Linux 6.1 has no barrier, but an atomic instruction that returns a value is fully ordered. This one adds
    /// 0 to the word. That takes the cache line from other CPUs, so it is too slow for every packet.
    #[inline(always)]
    pub fn fence(&self) {
        #[cfg(target_arch = "bpf")]
        // SAFETY: as in `increment`.
        unsafe {
            core::arch::asm!(
                "{n} = atomic_fetch_add((u64 *)({p} + 0), {n})",
                p = in(reg) self.0.get(),
                n = inout(reg) 0u64 => _,
            );
        }
        #[cfg(not(target_arch = "bpf"))]
        fence(Ordering::AcqRel);
    }

    /// Raises the value to `to`. Returns whether it was lower. After four lost races it gives up and returns false.
    #[inline(always)]
    pub fn fetch_max(&self, to: u64) -> bool {
        let mut tries = 0;
        while tries < 4 {
            let old = self.load();
            if to <= old {
                return false;
            }
            if self.compare_exchange(old, to) {
                return true;
            }
            tries += 1;
        }
        false
    }

    /// Adds `more` to a value that no other CPU writes.
    #[inline(always)]
    pub fn add(&self, more: u64) {
        self.store(self.load().wrapping_add(more));
    }

    /// Adds `more` to the value.
    #[inline(always)]
    pub fn fetch_add(&self, more: u64) {
        #[cfg(target_arch = "bpf")]
        // SAFETY: `BPF_ADD` with `BPF_ATOMIC` changes only this word, which is valid and aligned.
        unsafe {
            core::arch::asm!("lock *(u64 *)({p} + 0) += {n}", p = in(reg) self.0.get(), n = in(reg) more);
        }
        #[cfg(not(target_arch = "bpf"))]
        self.atomic().fetch_add(more, Ordering::Relaxed);
    }

    /// Adds 1, and returns the value before.
    #[inline(always)]
    pub fn increment(&self) -> u64 {
        #[cfg(target_arch = "bpf")]
        {
            let mut value = 1u64;
            // SAFETY: as in `fetch_add`. `BPF_FETCH` leaves the value before in the register.
            unsafe {
                core::arch::asm!(
                    "{n} = atomic_fetch_add((u64 *)({p} + 0), {n})",
                    p = in(reg) self.0.get(),
                    n = inout(reg) value,
                );
            }
            value
        }
        #[cfg(not(target_arch = "bpf"))]
        {
            self.atomic().fetch_add(1, Ordering::AcqRel)
        }
    }

    /// Stores `new` if the value is still `old`. Returns whether it did.
    #[inline(always)]
    pub fn compare_exchange(&self, old: u64, new: u64) -> bool {
        #[cfg(target_arch = "bpf")]
        {
            let mut found = old;
            // SAFETY: BPF_CMPXCHG compares r0 with the word and leaves the value found in r0.
            unsafe {
                core::arch::asm!(
                    "r0 = cmpxchg_64({p} + 0, r0, {n})",
                    p = in(reg) self.0.get(),
                    n = in(reg) new,
                    inout("r0") found,
                );
            }
            found == old
        }
        #[cfg(not(target_arch = "bpf"))]
        {
            self.atomic().compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire).is_ok()
        }
    }

    #[cfg(not(target_arch = "bpf"))]
    #[inline(always)]
    fn atomic(&self) -> &AtomicU64 {
        #[cfg(feature = "interleave")]
        interleave::scheduling_point(self.0.get());
        // SAFETY: the word is aligned and lives as long as `self`; all writers use whole-word accesses.
        unsafe { AtomicU64::from_ptr(self.0.get()) }
    }
}

/// Scheduling points for a model checker, which runs the packet path of several CPUs in every order.
#[cfg(all(feature = "interleave", not(target_arch = "bpf")))]
pub mod interleave {
    extern crate std;

    use core::cell::Cell;

    /// A function that gets the address of the word that is about to be read or written.
    pub type Hook = fn(*mut u64);

    std::thread_local! {
        static HOOK: Cell<Option<Hook>> = const { Cell::new(None) };
    }

    /// Sets the function that this thread calls before each access to shared memory.
    pub fn set_hook(hook: Option<Hook>) {
        HOOK.set(hook);
    }

    /// Returns whether this thread has a hook.
    #[inline]
    pub fn is_active() -> bool {
        HOOK.get().is_some()
    }

    /// Calls this thread's hook, if it has one.
    #[inline]
    pub fn scheduling_point(word: *mut u64) {
        if let Some(hook) = HOOK.get() {
            hook(word);
        }
    }
}
