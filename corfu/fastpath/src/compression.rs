//! The codecs of entries and of Kafka batches, as servers use them. The Python fallbacks are in
//! `corfu/formats/compression.py` and `corfu/formats/batches.py`.

use std::borrow::Cow;
use std::cell::RefCell;
use std::io::Read;

use twox_hash::XxHash3_64;
use zstd_safe::{CCtx, CDict, DCtx, DDict};

use crate::entry::ENTRY_BYTES_MAX;

/// The codec of bytes that are not compressed.
pub const CODEC_NONE: u8 = 0;
const CODEC_ZSTD: u8 = 1;
const CODEC_LZ4: u8 = 2;
const CODEC_ZSTD_DICTIONARY: u8 = 3;

/// Kafka's number for gzip.
pub const BATCH_GZIP: u8 = 1;
const BATCH_SNAPPY: u8 = 2;
const BATCH_LZ4: u8 = 3;
const BATCH_ZSTD: u8 = 4;

const ZSTD_LEVEL: i32 = 1;
const DICTIONARY_MAGIC: &[u8] = b"\x37\xa4\x30\xec";
const XERIAL: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEAD_BYTES: usize = 16;

thread_local! {
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
}

/// A trained zstd dictionary.
pub struct Dictionary {
    /// The id by which entries refer to it.
    pub id: u64,
    /// Its contents.
    pub bytes: Vec<u8>,
    for_compression: CDict<'static>,
    for_decompression: DDict<'static>,
}

impl Dictionary {
    /// Loads a dictionary. Returns None if it is not a trained one.
    pub fn load(bytes: &[u8]) -> Option<Self> {
        bytes.strip_prefix(DICTIONARY_MAGIC)?;
        Some(Self {
            id: XxHash3_64::oneshot(bytes),
            bytes: bytes.to_vec(),
            for_compression: CDict::try_create(bytes, ZSTD_LEVEL)?,
            for_decompression: DDict::try_create(bytes)?,
        })
    }
}

/// Returns the id of the dictionary that `decompress` needs for these arguments, if any.
pub fn dictionary_id(codec: u8, packed: &[u8]) -> Option<u64> {
    let id = packed.get(4..)?.first_chunk()?;
    (codec == CODEC_ZSTD_DICTIONARY).then_some(u64::from_be_bytes(*id))
}

/// Decompresses the columns or the records of an entry. `packed` begins with their size fields.
pub fn decompress<'a>(
    codec: u8,
    packed: &'a [u8],
    dictionary: Option<&Dictionary>,
) -> Option<Cow<'a, [u8]>> {
    if codec == CODEC_NONE {
        return Some(packed.into());
    }
    let (size, data) = packed.split_first_chunk()?;
    let size = u32::from_be_bytes(*size) as usize;
    if !(1..=ENTRY_BYTES_MAX).contains(&size) {
        return None;
    }
    let mut out = vec![0; size];
    let written = DECOMPRESSOR.with_borrow_mut(|zstd| match codec {
        CODEC_ZSTD => zstd.decompress(&mut out[..], data).ok(),
        CODEC_LZ4 => lz4_flex::block::decompress_into(data, &mut out).ok(),
        _ => {
            let own = dictionary.filter(|own| Some(own.id) == dictionary_id(codec, packed))?;
            zstd.decompress_using_ddict(&mut out[..], &data[8..], &own.for_decompression).ok()
        }
    })?;
    (written == size).then_some(out.into())
}

/// Appends a codec, its size fields and `data` as a zstd frame to `out`.
pub fn compress(data: &[u8], dictionary: Option<&Dictionary>, out: &mut Vec<u8>) -> Option<()> {
    out.push(if dictionary.is_some() { CODEC_ZSTD_DICTIONARY } else { CODEC_ZSTD });
    out.extend((data.len() as u32).to_be_bytes());
    out.extend(dictionary.iter().flat_map(|own| own.id.to_be_bytes()));
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(data.len()));
    let written = COMPRESSOR.with_borrow_mut(|zstd| match dictionary {
        Some(own) => zstd.compress_using_cdict(&mut frame, data, &own.for_compression),
        None => zstd.compress(&mut frame, data, ZSTD_LEVEL),
    });
    written.ok().map(|_| out.extend_from_slice(&frame))
}

/// Decompresses the records of a Kafka batch. Returns None if they exceed `bytes_max`.
pub fn decompress_batch(codec: u8, data: &[u8], bytes_max: usize) -> Option<Cow<'_, [u8]>> {
    let mut out = Vec::new();
    match codec {
        CODEC_NONE => return Some(data.into()),
        BATCH_GZIP => out = gunzip(data, bytes_max)?,
        // Java clients use xerial framing. librdkafka sends one unframed block.
        BATCH_SNAPPY if data.starts_with(XERIAL) => {
            let mut blocks = data.get(XERIAL_HEAD_BYTES..)?;
            while !blocks.is_empty() {
                let length = u32::from_be_bytes(blocks.split_off(..4)?.try_into().ok()?);
                push_snappy(blocks.split_off(..length as usize)?, bytes_max, &mut out)?;
            }
        }
        BATCH_SNAPPY => push_snappy(data, bytes_max, &mut out)?,
        BATCH_LZ4 => {
            let frame = lz4_flex::frame::FrameDecoder::new(data);
            frame.take(bytes_max as u64 + 1).read_to_end(&mut out).ok()?;
        }
        BATCH_ZSTD => {
            // Most producers do not declare the size, so a typical one is tried first.
            [bytes_max.min(16 * data.len()), bytes_max].into_iter().find(|size| {
                out = Vec::with_capacity(*size);
                DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(&mut out, data)).is_ok()
            })?;
        }
        _ => return None,
    }
    (out.len() <= bytes_max).then_some(out.into())
}

fn push_snappy(block: &[u8], bytes_max: usize, out: &mut Vec<u8>) -> Option<()> {
    let at = out.len();
    let size = snap::raw::decompress_len(block).ok().filter(|size| at + size <= bytes_max)?;
    out.resize(at + size, 0);
    snap::raw::Decoder::new().decompress(block, &mut out[at..]).ok().map(drop)
}

/// Decompresses one gzip member (RFC 1952) that has no optional field other than a file name.
fn gunzip(data: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let (member, trailer) = data.split_last_chunk::<8>()?;
    let deflated = match member.split_first_chunk::<10>()? {
        ([0x1F, 0x8B, 8, 0, ..], rest) => rest,
        ([0x1F, 0x8B, 8, 8, ..], rest) => rest.splitn(2, |byte| *byte == 0).nth(1)?,
        _ => return None,
    };
    let out = miniz_oxide::inflate::decompress_to_vec_with_limit(deflated, bytes_max).ok()?;
    trailer.starts_with(&crc32fast::hash(&out).to_le_bytes()).then_some(out)
}
