//! Software prefetching for a batch of groups.
//!
//! With thousands of groups, a group's state has left the CPU caches by the time its next input
//! arrives. That state is spread over about twenty allocations, and reading them on demand incurs
//! one cache miss after another. So a driver first walks the pointers of a whole batch of groups,
//! one depth at a time, which lets the misses at each depth overlap.
//!
//! A prefetch is only a hint. It has no visible effect, and a type that lists too few fields is
//! merely slower. The instruction is issued only on x86-64. This module is for Esker's own crates,
//! and may change.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

const CACHE_LINE_BYTES: usize = 64;
/// The maximum number of bytes that are prefetched from the start of one allocation.
const MAX_BYTES: usize = 2 << 10;
/// The maximum number of a slice's elements whose own pointers are followed.
const MAX_ELEMENTS: usize = 5;
/// The longest chain of pointers that is followed.
const MAX_DEPTH: usize = 5;

/// A value that owns or borrows memory elsewhere. Structs implement it with `impl_prefetch!`.
pub trait Prefetch {
    /// Prefetches the memory that is `depth + 1` pointers away. It reads the memory along the way
    /// to get there.
    fn prefetch(&self, depth: usize);
}

/// Prefetches the memory that the items point to, one depth at a time, within this module's limits.
pub fn prefetch_all<T: Prefetch>(items: &[T]) {
    for depth in 0..MAX_DEPTH {
        items.iter().for_each(|item| item.prefetch(depth));
    }
}

/// Implements `Prefetch` for a struct. List the fields whose pointers are followed when a write is
/// processed. With no fields listed, the type has no pointers to follow.
#[macro_export]
#[doc(hidden)]
macro_rules! impl_prefetch {
    ($name:ident $(<$parameter:ident>)? $(: $($field:tt),+)?) => {
        impl$(<$parameter>)? $crate::prefetch::Prefetch for $name$(<$parameter>)? {
            #[inline(always)]
            fn prefetch(&self, _depth: usize) {
                $($($crate::prefetch::Prefetch::prefetch(&self.$field, _depth);)+)?
            }
        }
    };
}

#[inline(always)]
fn prefetch_line(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 processor has the instruction, and it faults at no address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// Prefetches the value's cache lines. An empty slice gets one too, because a write will soon go there.
#[inline(always)]
fn prefetch_value<T: ?Sized>(value: &T) {
    let (start, bytes) =
        (std::ptr::from_ref(value).cast::<u8>(), size_of_val(value).min(MAX_BYTES));
    for offset in (0..bytes).step_by(CACHE_LINE_BYTES) {
        prefetch_line(start.wrapping_add(offset));
    }
    prefetch_line(start.wrapping_add(bytes.saturating_sub(1)));
}

impl<T: Prefetch + ?Sized> Prefetch for &T {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        match depth.checked_sub(1) {
            None => prefetch_value::<T>(self),
            Some(depth) => T::prefetch(self, depth),
        }
    }
}

impl<T: Prefetch + ?Sized> Prefetch for Box<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        <&T>::prefetch(&&**self, depth);
    }
}

impl<T: Prefetch + ?Sized> Prefetch for Arc<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        <&T>::prefetch(&&**self, depth);
    }
}

impl<T: Prefetch> Prefetch for [T] {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.iter().take(MAX_ELEMENTS).for_each(|element| element.prefetch(depth));
    }
}

impl<T: Prefetch> Prefetch for Vec<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if self.capacity() > 0 {
            <&[T]>::prefetch(&self.as_slice(), depth);
        }
    }
}

/// Prefetches only the two ends of the queue, where it is accessed.
impl<T: Prefetch> Prefetch for VecDeque<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        match (self.front(), self.back()) {
            (Some(front), Some(back)) => (front, back).prefetch(depth),
            _ if depth == 0 && self.capacity() > 0 => prefetch_value(self.as_slices().0),
            _ => {}
        }
    }
}

impl<T: Prefetch> Prefetch for Option<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if let Some(value) = self {
            value.prefetch(depth);
        }
    }
}

impl<A: Prefetch, B: Prefetch> Prefetch for (A, B) {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.0.prefetch(depth);
        self.1.prefetch(depth);
    }
}

impl Prefetch for Bytes {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if depth == 0 && !self.is_empty() {
            prefetch_value(&**self);
        }
    }
}

impl_prefetch!(u64);
impl_prefetch!(usize);

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Records the depths that it is asked for.
    #[derive(Default)]
    struct Probe(Mutex<Vec<usize>>);

    impl Prefetch for Probe {
        fn prefetch(&self, depth: usize) {
            self.0.lock().unwrap().push(depth);
        }
    }

    impl Probe {
        fn is_reached(&self) -> bool {
            !self.0.lock().unwrap().is_empty()
        }
    }

    #[test]
    fn memory_is_read_only_one_pass_after_its_prefetch() {
        let chain = Box::new(Some(Arc::new(vec![Probe::default()])));
        let probe = &Option::as_ref(&chain).unwrap()[0];
        for depth in 0..3 {
            chain.prefetch(depth);
            assert!(!probe.is_reached(), "three pointers lead to it, and pass {depth} has read it");
        }
        prefetch_all(std::slice::from_ref(&chain));
        assert_eq!(*probe.0.lock().unwrap(), [0, 1]);
    }

    #[test]
    fn a_long_list_or_queue_is_walked_only_in_part() {
        let probes = || std::iter::repeat_with(Probe::default).take(100);
        let items = [(probes().collect::<Vec<_>>(), probes().collect::<VecDeque<_>>())];
        prefetch_all(&items);
        let [(list, queue)] = items;
        assert!((0..100).filter(|at| list[*at].is_reached()).eq(0..MAX_ELEMENTS));
        assert!((0..100).filter(|at| queue[*at].is_reached()).eq([0, 99]));
    }
}
