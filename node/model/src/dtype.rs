//! The types that weights are stored in, and their conversion to a few plain forms.
//!
//! The block layouts are ggml's. Each product is rounded in the same order as there, so the floats
//! are equal bit for bit; KV blocks on disk and on other nodes depend on that.
#![allow(clippy::indexing_slicing)] // every index lies inside a block of a fixed size

use half::f16;
use std::ops::Range;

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
        match self.values(bytes) {
            Values::F32(floats) => floats,
            values => values.floats(0..values.len()),
        }
    }

    /// The same, without making them larger than need be.
    pub(crate) fn values(self, bytes: &[u8]) -> Values {
        let halves = bytes.as_chunks::<2>().0.iter();
        match self {
            Self::F32 => {
                Values::F32(bytes.as_chunks().0.iter().map(|b| f32::from_le_bytes(*b)).collect())
            }
            Self::F16 => Values::F32(halves.map(|b| half(b)).collect()),
            Self::BF16 => Values::Bf16(halves.map(|b| u16::from_le_bytes(*b)).collect()),
            Self::Q4_0 => self.expand(bytes, |b, g| centred(bits(&b[2..], 4, 1, g), 8, half(b))),
            Self::Q4_1 => {
                self.expand(bytes, |b, g| shifted(bits(&b[4..], 4, 1, g), half(b), half(&b[2..])))
            }
            Self::Q5_0 => self.expand(bytes, |b, g| centred(five_bits(&b[2..], g), 16, half(b))),
            Self::Q5_1 => {
                self.expand(bytes, |b, g| shifted(five_bits(&b[4..], g), half(b), half(&b[2..])))
            }
            Self::Q8_0 => self.expand(bytes, |b, g| {
                centred(bits(&b[2..], 8, 1, g).map(|q| q ^ 128), 128, half(b))
            }),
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

    /// `group(block, g)` gives the block's `g`-th group.
    fn expand(self, bytes: &[u8], group: impl Fn(&[u8], usize) -> Group) -> Values {
        let (blocks, groups) =
            (bytes.chunks_exact(self.block_bytes()), self.block_weights() / Group::LEN);
        let mut all = Vec::with_capacity(blocks.len() * groups);
        for block in blocks {
            all.extend((0..groups).map(|g| group(block, g)));
        }
        Values::Quantised(all)
    }
}

/// A tensor's weights, row by row.
#[derive(Clone, PartialEq, Debug)]
pub enum Values {
    /// Floats.
    F32(Vec<f32>),
    /// The upper halves of floats.
    Bf16(Vec<u16>),
    /// Integers with scales.
    Quantised(Vec<Group>),
}

impl Values {
    /// Number of weights.
    #[allow(clippy::len_without_is_empty)] // nobody asks that
    pub fn len(&self) -> usize {
        match self {
            Self::F32(floats) => floats.len(),
            Self::Bf16(halves) => halves.len(),
            Self::Quantised(groups) => groups.len() * Group::LEN,
        }
    }

    /// Some of the weights as floats.
    pub fn floats(&self, range: Range<usize>) -> Vec<f32> {
        match self {
            Self::F32(floats) => floats[range].to_vec(),
            Self::Bf16(halves) => {
                halves[range].iter().map(|it| f32::from_bits(u32::from(*it) << 16)).collect()
            }
            Self::Quantised(groups) => {
                range.map(|at| groups[at / Group::LEN].weight(at % Group::LEN)).collect()
            }
        }
    }
}

/// Consecutive weights, each `scale × (code − zero) + offset`. One of `zero` and `offset` is 0, and in
/// every type the product of the scale and a code is exact.
#[derive(Clone, Copy, PartialEq, Debug)]
#[allow(missing_docs)] // the formula above
pub struct Group {
    pub codes: [u8; Self::LEN],
    pub zero: u8,
    pub scale: f32,
    pub offset: f32,
}

impl Group {
    /// Weights in a group.
    pub const LEN: usize = 16;

    fn weight(&self, at: usize) -> f32 {
        self.scale * (f32::from(self.codes[at]) - f32::from(self.zero)) + self.offset
    }
}

type Codes = [u8; Group::LEN];

fn half(bytes: &[u8]) -> f32 {
    f16::from_le_bytes([bytes[0], bytes[1]]).to_f32()
}

/// Group `g` of integers of `width` bits. A run of bytes holds `run` groups in its lowest bits, the
/// next `run` groups in the bits above, and so on; then the next run begins.
fn bits(bytes: &[u8], width: usize, run: usize, g: usize) -> Codes {
    let (plane, planes) = (g / run, 8 / width);
    let bytes = &bytes[(plane / planes * run + g % run) * 16..][..16];
    std::array::from_fn(|i| (bytes[i] >> (plane % planes * width)) & (u8::MAX >> (8 - width)))
}

fn join(low: Codes, high: Codes, low_bits: u8) -> Codes {
    std::array::from_fn(|i| low[i] | (high[i] << low_bits))
}

/// Q5_0 and Q5_1: 32 high bits in order, then the low four bits.
fn five_bits(bytes: &[u8], g: usize) -> Codes {
    let high = std::array::from_fn(|i| (bytes[2 * g + i / 8] >> (i % 8)) & 1);
    join(bits(&bytes[4..], 4, 1, g), high, 4)
}

/// Adding minus zero changes no float.
fn centred(codes: Codes, zero: u8, scale: f32) -> Group {
    Group { codes, zero, scale, offset: -0.0 }
}

fn shifted(codes: Codes, scale: f32, offset: f32) -> Group {
    Group { codes, zero: 0, scale, offset }
}

/// IQ4_NL and IQ4_XS: four bits select one of 16 levels.
fn non_linear(codes: Codes, scale: f32) -> Group {
    const LEVELS: [i8; 16] =
        [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];
    centred(codes.map(|q| LEVELS[usize::from(q)].cast_unsigned() ^ 128), 128, scale)
}

/// Q4_K and Q5_K: two factors, then eight scales and eight minimums of six bits in twelve bytes.
fn six_bit_scaled(codes: Codes, block: &[u8], g: usize) -> Group {
    let [scale, min, rest] = [4, 8, 12].map(|at| block[at + g / 2 % 4]);
    let (scale, min) = match g < 8 {
        true => (scale & 63, min & 63),
        false => ((scale >> 6 << 4) | (rest & 15), (min >> 6 << 4) | (rest >> 4)),
    };
    shifted(codes, half(block) * f32::from(scale), -half(&block[2..]) * f32::from(min))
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
            let super::Values::Quantised(groups) = dtype.values(&bytes) else { panic!() };
            for group in groups.iter().filter(|group| group.scale.is_finite()) {
                let is_exact = |code: &u8| {
                    f64::from(group.scale * f32::from(*code))
                        == f64::from(group.scale) * f64::from(*code)
                };
                assert!(group.codes.iter().chain([&group.zero]).all(is_exact), "{dtype:?}");
            }
        }
    }
}
