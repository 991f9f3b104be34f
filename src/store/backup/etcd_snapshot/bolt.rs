//! Reads a bbolt database. Each bucket is a B+ tree of little-endian pages, and a root bucket lists all buckets.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const MAGIC: u64 = 0xED0C_DAED;
const FILE_VERSION: u64 = 2;
const PAGE_HEADER_BYTES: usize = 16;
const PAGE_ELEMENT_BYTES: usize = 16;
/// Size of a bucket header: a root page ID and a sequence number. An inline bucket's only page follows the header.
const BUCKET_HEADER_BYTES: usize = 16;
/// Offset of the checksum in a meta page.
const META_CHECKSUM_OFFSET: usize = 72;
const BRANCH_PAGE_FLAG: u64 = 1;
const LEAF_PAGE_FLAG: u64 = 2;
const MAX_TREE_DEPTH: usize = 64;

/// Callback that is called with the key and value of each entry in a bbolt bucket.
pub(super) type EntryVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

pub(super) struct BoltFile {
    file: File,
    meta: MetaPage,
}

#[derive(Clone, Copy)]
struct MetaPage {
    page_bytes: u64,
    root_page: u64,
    pages: u64,
    transaction: u64,
}

pub(super) fn corruption_error(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot is damaged: {reason}"))
}

fn page_slice(page: &[u8], offset: usize, length: usize) -> io::Result<&[u8]> {
    page.get(offset..)
        .and_then(|rest| rest.get(..length))
        .ok_or_else(|| corruption_error("an entry lies outside its page"))
}

fn read_le_uint(page: &[u8], offset: usize, length: usize) -> io::Result<u64> {
    Ok(page_slice(page, offset, length)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Returns whether the file starts like a bbolt database.
pub(super) fn has_magic(file: &File) -> bool {
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, PAGE_HEADER_BYTES as u64).is_ok()
        && u64::from(u32::from_le_bytes(magic)) == MAGIC
}

fn read_meta_page(file: &File, offset: u64) -> io::Result<MetaPage> {
    let mut page = [0; META_CHECKSUM_OFFSET + 8];
    file.read_exact_at(&mut page, offset).map_err(|_| corruption_error("it is cut off"))?;
    let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let checksum = page[PAGE_HEADER_BYTES..META_CHECKSUM_OFFSET].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
    let page_bytes = read_le_uint(&page, 24, 4)?;
    let is_known = (read_le_uint(&page, 16, 4)?, read_le_uint(&page, 20, 4)?) == (MAGIC, FILE_VERSION);
    if !is_known
        || checksum != read_le_uint(&page, META_CHECKSUM_OFFSET, 8)?
        || page_bytes < page.len() as u64
    {
        return Err(corruption_error("a meta page is invalid"));
    }
    let (root_page, pages, transaction) =
        (read_le_uint(&page, 32, 8)?, read_le_uint(&page, 56, 8)?, read_le_uint(&page, 64, 8)?);
    Ok(MetaPage { page_bytes, root_page, pages, transaction })
}

impl BoltFile {
    /// Opens the database. Fails if either of the two meta pages is invalid, because falling back to the valid one
    /// could silently lose the latest writes.
    pub(crate) fn open(file: File) -> io::Result<Self> {
        let first = read_meta_page(&file, 0)?;
        let second = read_meta_page(&file, first.page_bytes)?;
        let meta = if second.transaction > first.transaction { second } else { first };
        let file_bytes = file.metadata()?.len();
        if meta.pages.checked_mul(meta.page_bytes).is_none_or(|bytes| bytes > file_bytes) {
            return Err(corruption_error("it is cut off"));
        }
        Ok(Self { file, meta })
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    /// Calls `visit` with the name and the header of each bucket, in order.
    pub(crate) fn for_each_bucket(&self, visit: &mut EntryVisitor<'_>) -> io::Result<()> {
        self.walk_tree(self.meta.root_page, visit)
    }

    /// Calls `visit` with each entry of one bucket, in key order. `header` comes from `for_each_bucket`.
    pub(crate) fn for_each_entry(&self, header: &[u8], visit: &mut EntryVisitor<'_>) -> io::Result<()> {
        match read_le_uint(header, 0, 8)? {
            0 => self.walk_subtree(header.get(BUCKET_HEADER_BYTES..).unwrap_or_default(), 0, &mut 0, visit),
            root => self.walk_tree(root, visit),
        }
    }

    fn walk_tree(&self, root: u64, visit: &mut EntryVisitor<'_>) -> io::Result<()> {
        let mut pages_left = self.meta.pages;
        self.walk_subtree(&self.read_page(root, &mut pages_left)?, 0, &mut pages_left, visit)
    }

    /// Reads a page together with its overflow pages. `pages_left` counts down the pages that the tree walk may still
    /// read. The read fails when that count runs out, so a cycle in a corrupt tree cannot cause an endless loop.
    fn read_page(&self, id: u64, pages_left: &mut u64) -> io::Result<Vec<u8>> {
        let invalid = || corruption_error(format!("page {id} is invalid"));
        if id >= self.meta.pages {
            return Err(invalid());
        }
        let (mut header, offset) = ([0; PAGE_HEADER_BYTES], id * self.meta.page_bytes);
        self.file.read_exact_at(&mut header, offset)?;
        let pages = read_le_uint(&header, 12, 4)? + 1;
        if read_le_uint(&header, 0, 8)? != id || pages > self.meta.pages - id {
            return Err(invalid());
        }
        *pages_left = pages_left.checked_sub(pages).ok_or_else(invalid)?;
        let mut page = vec![0; (pages * self.meta.page_bytes) as usize];
        self.file.read_exact_at(&mut page, offset)?;
        Ok(page)
    }

    fn walk_subtree(
        &self,
        page: &[u8],
        depth: usize,
        pages_left: &mut u64,
        visit: &mut EntryVisitor<'_>,
    ) -> io::Result<()> {
        let kind = read_le_uint(page, 8, 2)?;
        if depth > MAX_TREE_DEPTH || ![BRANCH_PAGE_FLAG, LEAF_PAGE_FLAG].contains(&kind) {
            return Err(corruption_error("a tree has an invalid page"));
        }
        for index in 0..read_le_uint(page, 10, 2)? as usize {
            let element = PAGE_HEADER_BYTES + index * PAGE_ELEMENT_BYTES;
            if kind == BRANCH_PAGE_FLAG {
                let child = self.read_page(read_le_uint(page, element + 8, 8)?, pages_left)?;
                self.walk_subtree(&child, depth + 1, pages_left, visit)?;
                continue;
            }
            let field = |offset: usize| read_le_uint(page, element + offset, 4).map(|number| number as usize);
            let (start, key_bytes, value_bytes) = (element + field(4)?, field(8)?, field(12)?);
            visit(page_slice(page, start, key_bytes)?, page_slice(page, start + key_bytes, value_bytes)?)?;
        }
        Ok(())
    }
}
