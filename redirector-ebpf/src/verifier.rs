//! Hints for the kernel's verifier and the compiler. Each costs one or two instructions; on the host they do nothing.

/// Returns the same reference, but makes the compiler store the content before this point and reload it afterwards.
///
/// The verifier explores each combination of known register values separately, but treats values loaded from a map as
/// unknown. So after a reload, it checks the following code once for all earlier branches.
#[inline(always)]
pub fn barrier_ref<T>(target: &mut T) -> &mut T {
    #[cfg(target_arch = "bpf")]
    {
        let mut pointer: *mut T = target;
        // SAFETY: the pointer does not change. The memory counts as changed, which a `&mut` allows.
        unsafe {
            core::arch::asm!("{0} += 0", inout(reg) pointer, options(nostack));
            &mut *pointer
        }
    }
    #[cfg(not(target_arch = "bpf"))]
    target
}

/// Returns the same value, but unknown to the verifier: it is XORed twice with `noise`, which may be any number.
#[inline(always)]
pub(crate) fn barrier_var(noise: u64, value: u64) -> u64 {
    #[cfg(target_arch = "bpf")]
    {
        let mut hidden = value;
        // SAFETY: changes only its operand.
        unsafe {
            core::arch::asm!(
                "{0} ^= {1}", "{0} ^= {1}",
                inout(reg) hidden, in(reg) noise, options(pure, nomem, nostack)
            );
        }
        hidden
    }
    #[cfg(not(target_arch = "bpf"))]
    {
        let _ = noise;
        value
    }
}

/// Stores a value with an instruction of its own. The compiler turns neighbouring plain stores into a call to `memset`,
/// which for BPF is a loop over single bytes.
#[inline(always)]
pub fn store_volatile<T>(target: &mut T, value: T) {
    let target: *mut T = target;
    // SAFETY: a reference is valid and aligned, and the stored types need no drop.
    unsafe { target.write_volatile(value) }
}

/// Returns the same index, but hides it from the compiler, which then neither unrolls a loop over it nor hoists
/// computations with it. The verifier still knows its value.
#[inline(always)]
pub fn barrier_index(index: usize) -> usize {
    #[cfg(target_arch = "bpf")]
    {
        let mut hidden = index;
        // SAFETY: changes nothing.
        unsafe { core::arch::asm!("{0} += 0", inout(reg) hidden, options(nomem, nostack)) };
        hidden
    }
    #[cfg(not(target_arch = "bpf"))]
    index
}

/// Returns `index % N`, for a power of two. The compiler would drop a mask that it knows to be needless, but the verifier
/// may not know that.
#[inline(always)]
pub fn masked<const N: usize>(index: usize) -> usize {
    const { assert!(N.is_power_of_two()) };
    #[cfg(target_arch = "bpf")]
    {
        let mut index = index;
        // SAFETY: changes only its operand, which is below `N` then.
        unsafe {
            core::arch::asm!("{0} &= {1}", inout(reg) index, const N - 1, options(pure, nomem, nostack));
            core::hint::assert_unchecked(index < N);
        }
        index
    }
    #[cfg(not(target_arch = "bpf"))]
    {
        index % N
    }
}

/// Returns the same reference, as one register. The compiler would otherwise add a large offset again for each field.
#[inline(always)]
pub fn in_register<T>(value: &T) -> &T {
    #[cfg(target_arch = "bpf")]
    {
        let mut pointer: *const T = value;
        // SAFETY: the pointer does not change.
        unsafe {
            core::arch::asm!("{0} += 0", inout(reg) pointer, options(pure, nomem, nostack));
            &*pointer
        }
    }
    #[cfg(not(target_arch = "bpf"))]
    value
}

/// Returns the same value, but forces the compiler to compute it here. Otherwise all operands would stay on the stack
/// until the first use.
#[inline(always)]
pub(crate) fn computed_here(value: u64) -> u64 {
    if cfg!(target_arch = "bpf") { barrier_index(value as usize) as u64 } else { value }
}
