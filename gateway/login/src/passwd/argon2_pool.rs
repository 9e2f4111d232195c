//! Reusable working memory for argon2.
//!
//! Each hash needs megabytes. If every login allocated them, a burst of logins would leave such a
//! block in each of the allocator's per-thread arenas, and the process would never shrink.

use argon2::password_hash::phc::{Output, PasswordHash};
use argon2::{Algorithm, Argon2, Block, Params, Version};
use parking_lot::Mutex;
use weida_engine::adapter::BlockingBudget;

/// Size of the largest pooled buffer, in 1 KiB blocks. The default parameters need 19 MiB.
const MAX_POOLED_BLOCKS: usize = 32 * 1024;

/// A pool of idle argon2 buffers. It has as many as were in use at once.
#[derive(Default)]
pub(super) struct Argon2Pool {
    idle: Mutex<Vec<Vec<Block>>>,
    /// Bounds the buffers in use. A small container can have many cores.
    pub(super) budget: BlockingBudget,
}

impl Argon2Pool {
    /// Verifies `password` against a PHC string. Blocks for tens of milliseconds.
    pub(super) fn matches(&self, hash: &str, password: &[u8]) -> bool {
        let Ok(parsed) = PasswordHash::new(hash) else {
            return false;
        };
        let (Ok(params), Some(salt), Some(expected)) =
            (Params::try_from(&parsed), parsed.salt, parsed.hash)
        else {
            return false;
        };
        let _share = self.budget.take(params.block_count() * Block::SIZE);
        let mut blocks = self.take(params.block_count());
        let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let output = &mut [0; Output::MAX_LENGTH][..expected.len()];
        let hashed = argon.hash_password_into_with_memory(password, &salt, output, &mut blocks[..]);
        self.release(blocks);
        // `Output` compares in constant time.
        hashed.is_ok() && Output::new(output).is_ok_and(|computed| computed == expected)
    }

    fn take(&self, blocks: usize) -> Vec<Block> {
        let mut idle = self.idle.lock();
        let mut buffer = idle.pop().unwrap_or_default();
        drop(idle);
        if buffer.len() < blocks {
            // Allocate a new buffer, because resizing would copy data that is about to be
            // overwritten.
            buffer = vec![Block::default(); blocks];
        }
        buffer
    }

    fn release(&self, buffer: Vec<Block>) {
        if buffer.len() <= MAX_POOLED_BLOCKS {
            let mut idle = self.idle.lock();
            idle.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use argon2::PasswordHasher as _;

    use super::*;

    fn hash(password: &str, params: Params) -> String {
        let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let hash = argon.hash_password(password.as_bytes()).unwrap();
        hash.to_string()
    }

    #[test]
    fn buffer_is_reused_for_other_parameters() {
        let pool = Argon2Pool::default();
        for (memory, passes, lanes) in [(64, 1, 1), (8, 2, 1), (256, 1, 4), (64, 1, 1)] {
            let hash = hash("s3cret", Params::new(memory, passes, lanes, None).unwrap());
            assert!(pool.matches(&hash, b"s3cret"), "{hash}");
            assert!(!pool.matches(&hash, b"s3creT"), "{hash}");
            assert_eq!(
                pool.idle.lock().len(),
                1,
                "sequential checks share one buffer"
            );
        }
        assert!(!pool.matches("no hash", b""));
    }

    #[test]
    fn oversized_buffer_is_not_pooled() {
        let pool = Argon2Pool::default();
        let blocks = u32::try_from(MAX_POOLED_BLOCKS).unwrap() + 4;
        let hash = hash("x", Params::new(blocks, 1, 1, None).unwrap());
        assert!(pool.matches(&hash, b"x"));
        assert_eq!(pool.idle.lock().len(), 0);
    }
}
