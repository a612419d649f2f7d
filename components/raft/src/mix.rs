//! Integer mixing: fixed functions that turn sequential numbers into scattered ones.
//!
//! Each function is a bijection on 64 bits, and gives the same result in every build. Peers of
//! different releases compare some of the results, so the functions must never change. None of them
//! is secure against an adversary.

/// 2⁶⁴ divided by the golden ratio, made odd.
pub(crate) const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Fibonacci hashing: one multiplication. The upper half of the result depends on all of `number`.
/// Equidistant inputs give equidistant results.
#[must_use]
#[inline]
pub const fn fibonacci(number: u64) -> u64 {
    number.wrapping_mul(GOLDEN_GAMMA)
}

/// Two rounds of [`fibonacci`] with an xor-shift between them, which also scatters equidistant
/// inputs.
#[must_use]
#[inline]
pub const fn scramble(number: u64) -> u64 {
    let once = fibonacci(number);
    fibonacci(once ^ (once >> 32))
}

/// The first output of Sebastiano Vigna's SplitMix64 for this seed. Every bit of the result depends
/// on every bit of `seed`.
#[must_use]
#[inline]
pub const fn splitmix64(seed: u64) -> u64 {
    let mixed = seed.wrapping_add(GOLDEN_GAMMA);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_the_same_in_every_release() {
        assert_eq!(fibonacci(7), 0x5384_5412_7b09_6493);
        assert_eq!(scramble(7), 0x559d_7b3a_bb5d_7695);
        assert_eq!(splitmix64(0), 0xe220_a839_7b1d_cdaf);
    }
}
