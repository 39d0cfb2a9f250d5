//! Which bytes go where. In DRAM, a page is its pieces in turn.

use std::collections::VecDeque;

/// Bytes that one warp copies. Longer pieces are cut, so that a single page keeps many warps busy.
const WARP_BYTES: u64 = 4096;

/// A part of each page that is contiguous on the GPU, such as one layer's keys.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Piece {
    /// That of page 0.
    pub address: u64,
    /// From one page to the next.
    pub stride: u64,
    /// Its length.
    pub bytes: u64,
}

/// Contiguous bytes in DRAM.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// Where they begin.
    pub address: usize,
    /// How many they are.
    pub bytes: usize,
}

/// One warp's work for each page; `Chunk` in `pages.cu`.
#[repr(C)]
pub(crate) struct Chunk {
    piece: Piece,
    /// Within the page's bytes in DRAM.
    offset: u64,
}

/// One copy between the GPU and a batch.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Run {
    pub(crate) device: u64,
    pub(crate) offset: usize,
    pub(crate) bytes: usize,
}

/// The fewest copies that move these pages in order.
pub(crate) fn runs(pieces: &[Piece], pages: &[u32]) -> Vec<Run> {
    let (mut runs, mut offset) = (Vec::<Run>::new(), 0);
    for page in pages {
        for piece in pieces {
            let (device, bytes) =
                (piece.address + u64::from(*page) * piece.stride, piece.bytes as usize);
            match runs.last_mut() {
                Some(last) if last.device + last.bytes as u64 == device => last.bytes += bytes,
                _ => runs.push(Run { device, offset, bytes }),
            }
            offset += bytes;
        }
    }
    runs
}

pub(crate) fn chunks(pieces: &[Piece]) -> Vec<Chunk> {
    let (mut chunks, mut offset) = (Vec::new(), 0);
    for piece in pieces {
        for at in (0..piece.bytes).step_by(WARP_BYTES as usize) {
            let (address, bytes) = (piece.address + at, WARP_BYTES.min(piece.bytes - at));
            chunks.push(Chunk { piece: Piece { address, bytes, ..*piece }, offset });
            offset += bytes;
        }
    }
    chunks
}

/// Removes the first `bytes` of `spans`, and returns them.
pub(crate) fn take(spans: &mut VecDeque<Span>, mut bytes: usize) -> VecDeque<Span> {
    let mut taken = VecDeque::new();
    while bytes > 0
        && let Some(first) = spans.pop_front()
    {
        if first.bytes > bytes {
            spans.push_front(Span { address: first.address + bytes, bytes: first.bytes - bytes });
        }
        taken.push_back(Span { bytes: first.bytes.min(bytes), ..first });
        bytes -= first.bytes.min(bytes);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_on_the_gpu_become_one_copy() {
        let piece = |address| Piece { address, stride: 20, bytes: 10 };
        let run = |device, offset, bytes| Run { device, offset, bytes };
        assert_eq!(
            runs(&[piece(100), piece(110)], &[1, 2, 0]),
            [run(120, 0, 40), run(100, 40, 20)]
        );
        assert_eq!(runs(&[piece(110), piece(100)], &[0]), [run(110, 0, 10), run(100, 10, 10)]);
    }
}
