//! An adapter for libraries that use another version of the `rand` traits.

use rand::CryptoRng;

/// An RNG that takes every byte from the caller's RNG.
///
/// It must never expand a seed. X-Wing uses the first 32 bytes as ML-KEM's message and the next 32
/// as its X25519 key. If those followed from the first, breaking ML-KEM would reveal both.
pub(super) struct RngAdapter<'a, R: ?Sized>(pub(super) &'a mut R);

impl<R: CryptoRng + ?Sized> rand_core::TryRng for RngAdapter<'_, R> {
    type Error = std::convert::Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Self::Error> {
        Ok(self.0.next_u32())
    }

    fn try_next_u64(&mut self) -> Result<u64, Self::Error> {
        Ok(self.0.next_u64())
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Self::Error> {
        self.0.fill_bytes(out);
        Ok(())
    }
}

impl<R: CryptoRng + ?Sized> rand_core::TryCryptoRng for RngAdapter<'_, R> {}
