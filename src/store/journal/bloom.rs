//! Bloom filters over the keys in each chunk of journal entries. They let a search for a key skip most chunks. The
//! filters are stored on disk, so the hash functions must not change.

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// Bloom filter bits per inserted hash. With three probes, the false positive rate is about 1%.
const BLOOM_BITS_PER_ITEM: usize = 12;
const BLOOM_PROBE_COUNT: u64 = 3;

/// Hash that is added to a chunk's Bloom filter if the chunk has a gap entry (a record of missing changes). Every key
/// search also tests for this hash, so that it finds the gaps.
pub(crate) const GAP_MARKER_HASH: u64 = 1;

/// Calls `visit` with the hash of each path prefix of `key`: the root, each parent directory, and finally `key` itself.
pub(crate) fn hash_path(key: &[u8], mut visit: impl FnMut(u64)) {
    let mut hash = FNV_OFFSET;
    for byte in key {
        if *byte == b'/' {
            visit(hash);
        }
        hash = (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    }
    visit(hash);
}

/// Returns the Bloom filter hash that marks a directory's removal. `directory` is the hash of the directory's path.
pub(crate) fn removed_directory_hash(directory: u64) -> u64 {
    !directory
}

fn bit_positions(hash: u64, bits: usize) -> impl Iterator<Item = usize> {
    let mixed = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..BLOOM_PROBE_COUNT)
        .map(move |probe| ((((mixed >> (43 - 21 * probe)) & 0x1f_ffff) * bits as u64) >> 21) as usize)
}

pub(crate) fn build(hashes: &[u64]) -> Vec<u8> {
    let mut filter = vec![0; hashes.len() * BLOOM_BITS_PER_ITEM / 8 + 8];
    let bits = filter.len() * 8;
    for bit in hashes.iter().flat_map(|hash| bit_positions(*hash, bits)) {
        filter[bit / 8] |= 1 << (bit % 8);
    }
    filter
}

pub(crate) fn may_contain(filter: &[u8], hash: u64) -> bool {
    bit_positions(hash, filter.len() * 8)
        .all(|bit| filter.get(bit / 8).is_some_and(|byte| byte & (1 << (bit % 8)) != 0))
}
