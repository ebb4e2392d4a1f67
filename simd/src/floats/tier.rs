//! The loops over one tier, which all instruction sets share.
//!
//! **Invariant:** only this safe code computes positions in buffers. Code for an instruction set gets arrays
//! of one group, so no input can lead it out of bounds.

/// Symbols that are coded at once.
pub(super) const GROUP: usize = 64;
pub(super) const MAX_BITS: usize = 6;

pub(super) type Group = [u8; GROUP];

/// A fixed-length code for some symbols.
#[derive(Clone, Copy, Default)]
pub(super) struct Tier<'a> {
    pub(super) bits: usize,
    /// The `2^bits - 1` symbols of the codes from 1 on.
    pub(super) symbols: &'a [u8],
}

impl Tier<'_> {
    /// Returns the size of the codes of `len` symbols.
    pub(super) fn code_bytes(self, len: usize) -> usize {
        len.div_ceil(GROUP) * self.bits * size_of::<u64>()
    }

    /// Returns the symbol of each code, and 0 for the escape.
    fn symbol_table(self) -> Group {
        let mut table = [0; GROUP];
        table[1..=self.symbols.len()].copy_from_slice(self.symbols);
        table
    }
}

/// The encoder's view of a tier.
#[cfg_attr(
    not(any(target_arch = "x86_64", target_arch = "aarch64")),
    expect(dead_code, reason = "portable code needs only the codes")
)]
pub(super) struct CodeTable {
    /// The code of each symbol.
    pub(super) codes: [u8; 256],
    /// A bit for each row of 16 symbols that has a code.
    pub(super) rows: u16,
    /// The symbol of each code.
    pub(super) symbols: Group,
}

/// The operations on one group. Bit `i` of a word or a mask belongs to symbol `i`.
pub(super) trait GroupCoder {
    /// Returns one word for each bit of the symbols' codes.
    ///
    /// # Safety
    /// The processor must have the instruction set.
    unsafe fn encode<const BITS: usize>(table: &CodeTable, group: &Group) -> [u64; BITS];

    /// Copies the symbols in `mask` to the start of `escapes`, and may overwrite its other bytes.
    ///
    /// # Safety
    /// As for [`Self::encode`].
    unsafe fn compress(group: &Group, mask: u64, escapes: &mut Group);

    /// Looks up the symbols of the codes, and takes those in `mask` from the start of `escapes`.
    ///
    /// # Safety
    /// As for [`Self::encode`].
    unsafe fn decode<const BITS: usize>(
        symbols: &Group,
        words: [u64; BITS],
        mask: u64,
        escapes: &Group,
        group: &mut Group,
    );
}

#[inline(always)]
fn escape_mask(words: &[u64]) -> u64 {
    !words.iter().fold(0, |any, word| any | word)
}

/// Codes whole groups, and returns the number of escapes. `escapes` must be as long as `input`.
///
/// # Safety
/// The processor must have the instruction set of `C`.
#[inline(always)]
pub(super) unsafe fn encode<C: GroupCoder, const BITS: usize>(
    tier: Tier<'_>,
    input: &[u8],
    codes: &mut [u8],
    escapes: &mut [u8],
) -> usize {
    let mut table = CodeTable { codes: [0; 256], rows: 0, symbols: tier.symbol_table() };
    for (&symbol, code) in tier.symbols.iter().zip(1..) {
        table.codes[usize::from(symbol)] = code;
        table.rows |= 1 << (symbol >> 4);
    }
    let mut count = 0;
    for (group, codes) in input.as_chunks().0.iter().zip(codes.as_chunks_mut().0.as_chunks_mut().0) {
        let escapes = escapes[count..].first_chunk_mut().expect("no more escapes than symbols");
        // SAFETY: the caller guarantees the instruction set.
        let words = unsafe { C::encode::<BITS>(&table, group) };
        let mask = escape_mask(&words);
        // SAFETY: as above.
        unsafe { C::compress(group, mask, escapes) };
        *codes = words.map(u64::to_le_bytes);
        count += mask.count_ones() as usize;
    }
    count
}

/// Decodes whole groups, and returns the number of escapes that they used. Both buffers must be as long as
/// the groups, whatever the number of valid escapes.
///
/// # Safety
/// The processor must have the instruction set of `C`.
#[inline(always)]
pub(super) unsafe fn decode<C: GroupCoder, const BITS: usize>(
    tier: Tier<'_>,
    codes: &[u8],
    escapes: &[u8],
    output: &mut [u8],
) -> usize {
    let symbols = tier.symbol_table();
    let mut count = 0;
    for (codes, group) in codes.as_chunks().0.as_chunks::<BITS>().0.iter().zip(output.as_chunks_mut().0) {
        let escapes = escapes[count..].first_chunk().expect("no more escapes than symbols");
        let words = codes.map(u64::from_le_bytes);
        let mask = escape_mask(&words);
        // SAFETY: the caller guarantees the instruction set.
        unsafe { C::decode(&symbols, words, mask, escapes, group) };
        count += mask.count_ones() as usize;
    }
    count
}
