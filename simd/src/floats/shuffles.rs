//! Byte shuffles that move the escapes among eight symbols.

/// For each mask, the shuffle that moves its bytes to the start, and the inverse. Other bytes become zero.
pub(super) static COMPRESS: [[u8; 8]; 256] = shuffles(false);
pub(super) static EXPAND: [[u8; 8]; 256] = shuffles(true);

const fn shuffles(inverse: bool) -> [[u8; 8]; 256] {
    let mut table = [[0x80; 8]; 256];
    let mut mask = 0;
    while mask < 256 {
        let mut remaining: usize = mask;
        let mut packed: u32 = 0;
        while remaining != 0 {
            let position = remaining.trailing_zeros();
            let (to, from) = if inverse { (position, packed) } else { (packed, position) };
            table[mask][to as usize] = from as u8;
            remaining &= remaining - 1;
            packed += 1;
        }
        mask += 1;
    }
    table
}
