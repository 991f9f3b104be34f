//! Reads a bbolt database: B+ trees of little-endian pages, called buckets, listed in one root bucket.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const MAGIC: u64 = 0xED0C_DAED;
const FILE_VERSION: u64 = 2;
const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// Size of a bucket's root page id and sequence number. A small bucket's only page follows them.
const BUCKET_HEADER_BYTES: usize = 16;
/// Offset of the checksum in a meta page.
const META_CHECKSUM_OFFSET: usize = 72;
const BRANCH_PAGE: u64 = 1;
const LEAF_PAGE: u64 = 2;
const MAX_TREE_DEPTH: usize = 64;

/// Receives a key and its value.
pub(super) type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

pub(super) struct BoltFile {
    file: File,
    meta: Meta,
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root_page: u64,
    pages: u64,
    transaction: u64,
}

pub(super) fn damaged(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the etcd snapshot is damaged: {reason}"))
}

fn slice(page: &[u8], offset: usize, length: usize) -> io::Result<&[u8]> {
    page.get(offset..)
        .and_then(|rest| rest.get(..length))
        .ok_or_else(|| damaged("an entry lies outside its page"))
}

fn number(page: &[u8], offset: usize, length: usize) -> io::Result<u64> {
    Ok(slice(page, offset, length)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Returns whether the file starts like a bbolt database.
pub(super) fn has_magic(file: &File) -> bool {
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, PAGE_HEADER_BYTES as u64).is_ok()
        && u64::from(u32::from_le_bytes(magic)) == MAGIC
}

fn read_meta(file: &File, offset: u64) -> io::Result<Meta> {
    let mut page = [0; META_CHECKSUM_OFFSET + 8];
    file.read_exact_at(&mut page, offset).map_err(|_| damaged("it is cut off"))?;
    let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let checksum = page[PAGE_HEADER_BYTES..META_CHECKSUM_OFFSET].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
    let page_bytes = number(&page, 24, 4)?;
    let is_known = (number(&page, 16, 4)?, number(&page, 20, 4)?) == (MAGIC, FILE_VERSION);
    if !is_known || checksum != number(&page, META_CHECKSUM_OFFSET, 8)? || page_bytes < page.len() as u64 {
        return Err(damaged("a meta page is invalid"));
    }
    let (root_page, pages, transaction) =
        (number(&page, 32, 8)?, number(&page, 56, 8)?, number(&page, 64, 8)?);
    Ok(Meta { page_bytes, root_page, pages, transaction })
}

impl BoltFile {
    /// Opens the database. Fails if either meta page is invalid, because using the older one could silently lose
    /// writes.
    pub fn open(file: File) -> io::Result<Self> {
        let first = read_meta(&file, 0)?;
        let second = read_meta(&file, first.page_bytes)?;
        let meta = if second.transaction > first.transaction { second } else { first };
        let file_bytes = file.metadata()?.len();
        if meta.pages.checked_mul(meta.page_bytes).is_none_or(|bytes| bytes > file_bytes) {
            return Err(damaged("it is cut off"));
        }
        Ok(Self { file, meta })
    }

    pub fn size(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    /// Calls `visit` with the name and the header of each bucket, in order.
    pub fn for_each_bucket(&self, visit: &mut Visitor<'_>) -> io::Result<()> {
        self.walk_tree(self.meta.root_page, visit)
    }

    /// Calls `visit` with each entry of the bucket with `header`, in order.
    pub fn for_each_entry(&self, header: &[u8], visit: &mut Visitor<'_>) -> io::Result<()> {
        match number(header, 0, 8)? {
            0 => self.walk(header.get(BUCKET_HEADER_BYTES..).unwrap_or_default(), 0, &mut 0, visit),
            root => self.walk_tree(root, visit),
        }
    }

    fn walk_tree(&self, root: u64, visit: &mut Visitor<'_>) -> io::Result<()> {
        let mut pages_left = self.meta.pages;
        self.walk(&self.read_page(root, &mut pages_left)?, 0, &mut pages_left, visit)
    }

    /// Reads a page and its overflow pages. Fails once `pages_left` is used up, so that a cycle of pages cannot loop
    /// forever.
    fn read_page(&self, id: u64, pages_left: &mut u64) -> io::Result<Vec<u8>> {
        let invalid = || damaged(format!("page {id} is invalid"));
        if id >= self.meta.pages {
            return Err(invalid());
        }
        let (mut header, offset) = ([0; PAGE_HEADER_BYTES], id * self.meta.page_bytes);
        self.file.read_exact_at(&mut header, offset)?;
        let pages = number(&header, 12, 4)? + 1;
        if number(&header, 0, 8)? != id || pages > self.meta.pages - id {
            return Err(invalid());
        }
        *pages_left = pages_left.checked_sub(pages).ok_or_else(invalid)?;
        let mut page = vec![0; (pages * self.meta.page_bytes) as usize];
        self.file.read_exact_at(&mut page, offset)?;
        Ok(page)
    }

    fn walk(
        &self,
        page: &[u8],
        depth: usize,
        pages_left: &mut u64,
        visit: &mut Visitor<'_>,
    ) -> io::Result<()> {
        let kind = number(page, 8, 2)?;
        if depth > MAX_TREE_DEPTH || ![BRANCH_PAGE, LEAF_PAGE].contains(&kind) {
            return Err(damaged("a tree has an invalid page"));
        }
        for index in 0..number(page, 10, 2)? as usize {
            let element = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
            if kind == BRANCH_PAGE {
                let child = self.read_page(number(page, element + 8, 8)?, pages_left)?;
                self.walk(&child, depth + 1, pages_left, visit)?;
                continue;
            }
            let field = |offset: usize| number(page, element + offset, 4).map(|number| number as usize);
            let (start, key_bytes, value_bytes) = (element + field(4)?, field(8)?, field(12)?);
            visit(slice(page, start, key_bytes)?, slice(page, start + key_bytes, value_bytes)?)?;
        }
        Ok(())
    }
}
