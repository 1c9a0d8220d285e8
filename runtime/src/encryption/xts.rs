//! XTS-AES-256 (IEEE 1619) over the sectors of a file. A sector's number is its tweak.

use std::ops::Range;

use aes::cipher::{BlockCipherDecrypt as _, BlockCipherEncrypt as _, KeyInit as _};
use aes::{Aes256, Block};

const AES_BYTES: usize = 16;
/// The data unit. No disk reads less, so decryption never needs more I/O.
const SECTOR_BYTES: usize = 512;
/// How many sectors go to AES in one call, which processes their blocks in parallel.
const GROUP_SECTORS: usize = 8;
const GROUP_BYTES: usize = GROUP_SECTORS * SECTOR_BYTES;

/// The cipher of one file.
pub struct FileCipher {
    data: Aes256,
    tweak: Aes256,
}

impl FileCipher {
    pub(super) fn new(data_key: [u8; 32], tweak_key: [u8; 32]) -> Self {
        Self { data: Aes256::new(&data_key.into()), tweak: Aes256::new(&tweak_key.into()) }
    }

    /// The range of a file that is needed to decrypt `length` bytes at `position`.
    pub fn covering(position: u64, length: usize) -> Range<u64> {
        let sector = SECTOR_BYTES as u64;
        let end = position.saturating_add(length as u64).checked_next_multiple_of(sector);
        position - position % sector..end.unwrap_or(u64::MAX)
    }

    /// Decrypts what was read from the [covering](Self::covering) range, and returns the requested part of it.
    ///
    /// A sector of zeros is a hole or preallocated space, and stays as it is. So does the last, partial AES block of a
    /// truncated file, which the caller's checksums reject.
    pub fn decrypt<'a>(&self, stored: &'a mut [u8], position: u64, length: usize) -> &'a [u8] {
        let first = position / SECTOR_BYTES as u64;
        for (index, group) in stored.chunks_mut(GROUP_BYTES).enumerate() {
            let mut holes = [false; GROUP_SECTORS];
            for (is_hole, sector) in holes.iter_mut().zip(group.chunks(SECTOR_BYTES)) {
                *is_hole = is_zero(sector);
            }
            if holes == [true; GROUP_SECTORS] {
                continue;
            }
            self.apply(group, first + (index * GROUP_SECTORS) as u64, |it| self.data.decrypt_blocks(it));
            for (is_hole, sector) in holes.into_iter().zip(group.chunks_mut(SECTOR_BYTES)) {
                if is_hole {
                    sector.fill(0);
                }
            }
        }
        let rest = &stored[((position % SECTOR_BYTES as u64) as usize).min(stored.len())..];
        &rest[..length.min(rest.len())]
    }

    /// Encrypts whole sectors that will be written at `position`.
    pub fn encrypt(&self, bytes: &mut [u8], position: u64) {
        let is_aligned =
            position.is_multiple_of(SECTOR_BYTES as u64) && bytes.len().is_multiple_of(SECTOR_BYTES);
        assert!(is_aligned, "writes consist of whole sectors");
        let first = position / SECTOR_BYTES as u64;
        for (index, group) in bytes.chunks_mut(GROUP_BYTES).enumerate() {
            self.apply(group, first + (index * GROUP_SECTORS) as u64, |it| self.data.encrypt_blocks(it));
        }
    }

    /// Masks each block of a group with its tweak, before and after `cipher`.
    fn apply(&self, group: &mut [u8], first_sector: u64, cipher: impl FnOnce(&mut [Block])) {
        let mut tweaks: [Block; GROUP_SECTORS] = std::array::from_fn(|index| {
            Block::from((u128::from(first_sector) + index as u128).to_le_bytes())
        });
        self.tweak.encrypt_blocks(&mut tweaks);
        let mut masks = [0_u128; GROUP_BYTES / AES_BYTES];
        let masks = &mut masks[..group.len() / AES_BYTES];
        for (sector, tweak) in masks.chunks_mut(SECTOR_BYTES / AES_BYTES).zip(&tweaks) {
            let mut next = u128::from_le_bytes(tweak.0);
            for mask in sector {
                *mask = next;
                // Multiply by x in GF(2^128), without a branch on the secret.
                next = (next << 1) ^ ((next.cast_signed() >> 127).cast_unsigned() & 0x87);
            }
        }
        let (blocks, _) = Block::slice_as_chunks_mut(group);
        xor(blocks, masks);
        cipher(blocks);
        xor(blocks, masks);
    }
}

fn xor(blocks: &mut [Block], masks: &[u128]) {
    for (block, mask) in blocks.iter_mut().zip(masks) {
        block.0 = (u128::from_le_bytes(block.0) ^ mask).to_le_bytes();
    }
}

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; SECTOR_BYTES] = [0; SECTOR_BYTES];
    bytes.chunks(SECTOR_BYTES).all(|sector| *sector == ZEROS[..sector.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys of vectors 10 to 14 in annex B of IEEE 1619-2007.
    fn cipher() -> FileCipher {
        let key = |text: &str| <[u8; 32]>::try_from(hex::decode(text).unwrap()).unwrap();
        FileCipher::new(
            key("2718281828459045235360287471352662497757247093699959574966967627"),
            key("3141592653589793238462643383279502884197169399375105820974944592"),
        )
    }

    fn plaintext(sectors: usize) -> Vec<u8> {
        (0..sectors * SECTOR_BYTES).map(|at| at as u8).collect()
    }

    #[test]
    fn sectors_match_the_vectors_of_ieee_1619_anywhere_in_a_write() {
        // Each has the sector's number, and the first and last block of its ciphertext.
        let vectors: [(u64, &str, &str); 5] = [
            (0xff, "1c3b3a102f770386e4836c99e370cf9b", "c4f36ffda9fcea70b9c6e693e148c151"),
            (0xffff, "77a31251618a15e6b92d1d66dffe7b50", "a4f9e27b42af8100cb9d59cef9645803"),
            (0xff_ffff, "e387aaa58ba483afa7e8eb469778317e", "2263a1eef52dd6888c309f5a7d712826"),
            (0xffff_ffff, "bf53d2dade78e822a4d949a9bc6766b0", "4c82f335abb152c4a93411373aaa8220"),
            (0xff_ffff_ffff, "64497e5a831e4a932c09be3e5393376d", "d609d273ad5b0d59631c531f6a0a57b9"),
        ];
        for (number, first, last) in vectors {
            for before in 0..=2 * GROUP_SECTORS {
                let position = (number - before as u64) * SECTOR_BYTES as u64;
                let mut bytes = plaintext(before + 1);
                cipher().encrypt(&mut bytes, position);
                let sector = hex::encode(&bytes[before * SECTOR_BYTES..]);
                assert!(sector.starts_with(first) && sector.ends_with(last), "{number:x}: {sector}");
                assert_eq!(cipher().decrypt(&mut bytes, position, usize::MAX), plaintext(before + 1));
            }
        }
    }

    #[test]
    fn any_range_of_a_truncated_file_with_a_hole_decrypts() {
        let mut expected = plaintext(20);
        let mut file = expected.clone();
        cipher().encrypt(&mut file, 0);
        for bytes in [&mut expected, &mut file] {
            bytes[1024..1536].fill(0);
            bytes.truncate(10_000);
        }
        let part = |bytes: &[u8], from: u64, to: u64| {
            bytes[from.min(10_000) as usize..to.min(10_000) as usize].to_vec()
        };
        for position in (0..11_000).step_by(251) {
            for length in [0, 1, 17, 512, 5_000] {
                let range = FileCipher::covering(position, length);
                let mut stored = part(&file, range.start, range.end);
                let wanted = part(&expected, position, position + length as u64);
                assert_eq!(cipher().decrypt(&mut stored, position, length), wanted, "{position} {length}");
            }
        }
    }
}
