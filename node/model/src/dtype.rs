//! The types that weights are stored in, and their conversion to f32.
//!
//! The block layouts are ggml's. Each product is rounded in the same order as there, so the floats
//! are equal bit for bit; KV blocks on disk and on other nodes depend on that.
#![allow(clippy::indexing_slicing)] // every index lies inside a block of a fixed size

use half::{bf16, f16};

/// The names are part of the weights' digest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Dtype {
    F32,
    F16,
    BF16,
    Q4_0,
    Q4_1,
    Q5_0,
    Q5_1,
    Q8_0,
    Q2K,
    Q3K,
    Q4K,
    Q5K,
    Q6K,
    IQ4NL,
    IQ4XS,
}

impl Dtype {
    /// Weights in one block.
    pub(crate) fn block_weights(self) -> usize {
        match self {
            Self::F32 | Self::F16 | Self::BF16 => 1,
            Self::Q4_0 | Self::Q4_1 | Self::Q5_0 | Self::Q5_1 | Self::Q8_0 | Self::IQ4NL => 32,
            Self::Q2K | Self::Q3K | Self::Q4K | Self::Q5K | Self::Q6K | Self::IQ4XS => 256,
        }
    }

    /// Bytes of one block.
    pub(crate) fn block_bytes(self) -> usize {
        match self {
            Self::F32 => 4,
            Self::F16 | Self::BF16 => 2,
            Self::Q4_0 | Self::IQ4NL => 18,
            Self::Q4_1 => 20,
            Self::Q5_0 => 22,
            Self::Q5_1 => 24,
            Self::Q8_0 => 34,
            Self::Q2K => 84,
            Self::Q3K => 110,
            Self::Q4K => 144,
            Self::Q5K => 176,
            Self::Q6K => 210,
            Self::IQ4XS => 136,
        }
    }

    /// The weights of all complete blocks in `bytes`.
    pub(crate) fn to_f32(self, bytes: &[u8]) -> Vec<f32> {
        match self {
            Self::F32 => self.expand(bytes, |b, _| [f32::from_le_bytes([b[0], b[1], b[2], b[3]])]),
            Self::F16 => self.expand(bytes, |b, _| [half(b)]),
            Self::BF16 => self.expand(bytes, |b, _| [bf16::from_le_bytes([b[0], b[1]]).to_f32()]),
            Self::Q4_0 => self.expand(bytes, |b, g| centred(bits(&b[2..], 4, 1, g), 8, half(b))),
            Self::Q4_1 => {
                self.expand(bytes, |b, g| shifted(bits(&b[4..], 4, 1, g), half(b), half(&b[2..])))
            }
            Self::Q5_0 => self.expand(bytes, |b, g| centred(five_bits(&b[2..], g), 16, half(b))),
            Self::Q5_1 => {
                self.expand(bytes, |b, g| shifted(five_bits(&b[4..], g), half(b), half(&b[2..])))
            }
            Self::Q8_0 => self.expand(bytes, |b, g| centred(bits(&b[2..], 8, 1, g), 0, half(b))),
            Self::Q2K => self.expand(bytes, |b, g| {
                let scale = half(&b[80..]) * f32::from(b[g] & 15);
                shifted(bits(&b[16..], 2, 2, g), scale, -half(&b[82..]) * f32::from(b[g] >> 4))
            }),
            Self::Q3K => self.expand(bytes, |b, g| {
                let low = (b[96 + g % 8] >> (g / 8 * 4)) & 15;
                let high = (b[104 + g % 4] >> (g / 4 * 2)) & 3;
                let scale = half(&b[108..]) * (f32::from(low | (high << 4)) - 32.0);
                centred(join(bits(&b[32..], 2, 2, g), bits(b, 1, 2, g), 2), 4, scale)
            }),
            Self::Q4K => self.expand(bytes, |b, g| six_bit_scaled(bits(&b[16..], 4, 2, g), b, g)),
            Self::Q5K => self.expand(bytes, |b, g| {
                six_bit_scaled(join(bits(&b[48..], 4, 2, g), bits(&b[16..], 1, 2, g), 4), b, g)
            }),
            Self::Q6K => self.expand(bytes, |b, g| {
                let scale = half(&b[208..]) * f32::from(b[192 + g].cast_signed());
                centred(join(bits(b, 4, 4, g), bits(&b[128..], 2, 2, g), 4), 32, scale)
            }),
            Self::IQ4NL => self.expand(bytes, |b, g| non_linear(bits(&b[2..], 4, 1, g), half(b))),
            Self::IQ4XS => self.expand(bytes, |b, g| {
                let low = (b[4 + g / 4] >> (g / 2 % 2 * 4)) & 15;
                let high = (b[2 + g / 8] >> (g / 2 % 4 * 2)) & 3;
                let scale = half(b) * (f32::from(low | (high << 4)) - 32.0);
                non_linear(bits(&b[8..], 4, 1, g), scale)
            }),
        }
    }

    /// `group(block, g)` gives the block's `g`-th group of `N` weights.
    fn expand<const N: usize>(
        self,
        bytes: &[u8],
        group: impl Fn(&[u8], usize) -> [f32; N],
    ) -> Vec<f32> {
        let blocks = bytes.chunks_exact(self.block_bytes());
        let mut weights = Vec::with_capacity(blocks.len() * self.block_weights());
        for block in blocks {
            for g in 0..self.block_weights() / N {
                weights.extend_from_slice(&group(block, g));
            }
        }
        weights
    }
}

/// The integers of 16 consecutive weights. In every type they share one scale.
type Group = [u8; 16];

fn half(bytes: &[u8]) -> f32 {
    f16::from_le_bytes([bytes[0], bytes[1]]).to_f32()
}

/// Group `g` of integers of `width` bits. A run of bytes holds `run` groups in its lowest bits, the
/// next `run` groups in the bits above, and so on; then the next run begins.
fn bits(bytes: &[u8], width: usize, run: usize, g: usize) -> Group {
    let (plane, planes) = (g / run, 8 / width);
    let bytes = &bytes[(plane / planes * run + g % run) * 16..][..16];
    std::array::from_fn(|i| (bytes[i] >> (plane % planes * width)) & (u8::MAX >> (8 - width)))
}

fn join(low: Group, high: Group, low_bits: u8) -> Group {
    std::array::from_fn(|i| low[i] | (high[i] << low_bits))
}

/// Q5_0 and Q5_1: 32 high bits in order, then the low four bits.
fn five_bits(bytes: &[u8], g: usize) -> Group {
    let high = std::array::from_fn(|i| (bytes[2 * g + i / 8] >> (i % 8)) & 1);
    join(bits(&bytes[4..], 4, 1, g), high, 4)
}

fn centred(group: Group, zero: i8, scale: f32) -> [f32; 16] {
    group.map(|q| scale * f32::from(q.cast_signed() - zero))
}

fn shifted(group: Group, scale: f32, offset: f32) -> [f32; 16] {
    group.map(|q| scale * f32::from(q) + offset)
}

/// IQ4_NL and IQ4_XS: four bits select one of 16 levels.
fn non_linear(group: Group, scale: f32) -> [f32; 16] {
    const LEVELS: [i8; 16] =
        [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];
    group.map(|q| scale * f32::from(LEVELS[usize::from(q)]))
}

/// Q4_K and Q5_K: two factors, then eight scales and eight minimums of six bits in twelve bytes.
fn six_bit_scaled(group: Group, block: &[u8], g: usize) -> [f32; 16] {
    let [scale, min, rest] = [4, 8, 12].map(|at| block[at + g / 2 % 4]);
    let (scale, min) = match g < 8 {
        true => (scale & 63, min & 63),
        false => ((scale >> 6 << 4) | (rest & 15), (min >> 6 << 4) | (rest >> 4)),
    };
    shifted(group, half(block) * f32::from(scale), -half(&block[2..]) * f32::from(min))
}

#[cfg(test)]
mod tests {
    use super::Dtype::*;

    /// M8.
    #[test]
    fn random_blocks_give_the_floats_of_the_gguf_package() {
        let reference = include_str!("../../../tests/fixtures/reference/quants.json");
        let reference: serde_json::Value = serde_json::from_str(reference).unwrap();
        for dtype in [Q4_0, Q4_1, Q5_0, Q5_1, Q8_0, Q2K, Q3K, Q4K, Q5K, Q6K, IQ4NL, IQ4XS] {
            let case = reference[format!("{dtype:?}")].clone();
            let (bytes, bits): (Vec<u8>, Vec<u32>) = serde_json::from_value(case).unwrap();
            let ours: Vec<u32> = dtype.to_f32(&bytes).into_iter().map(f32::to_bits).collect();
            assert_eq!(ours, bits, "{dtype:?}");
        }
    }
}
