//! Compares all 16 tags of a set at once, with SSE2. A set in the [front](crate::front) holds up to
//! 12 keys. A loop over its tags ends at another word for each key, which the CPU mispredicts.

use std::arch::asm;
use std::sync::atomic::AtomicU64;

use crate::layout::TAG_LINE;

/// A bit for each way whose tag has the fingerprint that is in each half of `fp_twice`.
#[inline(always)]
pub(super) fn matches(line: &[AtomicU64; TAG_LINE], fp_twice: u64) -> u32 {
    let matches: u32;
    // A shift by 8 drops a tag's generation: 0x05abcdef becomes 0xabcdef00. The results of the four
    // comparisons are then packed into a byte for each way, and those into a bit for each way.
    //
    // It is assembly because Rust has no atomic load of a vector, and other threads write tags.
    // SAFETY: it reads only the 64 bytes of `line`, and every x86-64 has SSE2. The CPU never tears
    // an aligned tag of 4 bytes, and it orders these loads as it does Acquire loads.
    unsafe {
        asm!(
            "movd {wanted}, {fp:e}",
            "pshufd {wanted}, {wanted}, 0",
            "movdqu {a}, [{line}]",
            "movdqu {b}, [{line} + 16]",
            "movdqu {c}, [{line} + 32]",
            "movdqu {d}, [{line} + 48]",
            "pslld {a}, 8",
            "pslld {b}, 8",
            "pslld {c}, 8",
            "pslld {d}, 8",
            "pcmpeqd {a}, {wanted}",
            "pcmpeqd {b}, {wanted}",
            "pcmpeqd {c}, {wanted}",
            "pcmpeqd {d}, {wanted}",
            "packssdw {a}, {b}",
            "packssdw {c}, {d}",
            "packsswb {a}, {c}",
            "pmovmskb {matches:e}, {a}",
            line = in(reg) line.as_ptr(),
            fp = in(reg) fp_twice << 8,
            matches = lateout(reg) matches,
            wanted = out(xmm_reg) _,
            a = out(xmm_reg) _,
            b = out(xmm_reg) _,
            c = out(xmm_reg) _,
            d = out(xmm_reg) _,
            options(nostack, preserves_flags, readonly),
        );
    }
    matches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_with_the_fingerprint_is_found_whatever_its_generation() {
        let fp = 0x00ab_cdef_u64;
        // A bit for each way that has the fingerprint. The others differ from it in one bit.
        for ways in 0..=u16::MAX {
            let tag = |way: usize| {
                let differs = u64::from(ways >> way & 1 == 0) << ((way + usize::from(ways)) % 24);
                (way as u64 * 17) << 24 | fp ^ differs
            };
            let line = std::array::from_fn(|i| AtomicU64::new(tag(2 * i + 1) << 32 | tag(2 * i)));
            assert_eq!(matches(&line, fp << 32 | fp), u32::from(ways));
        }
    }
}
