//! RocksDB: the usual baseline among log-structured merge trees.

use std::path::Path;
use std::time::Duration;

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, DB, DBCompressionType, Options, ReadOptions, WriteBatch,
    WriteOptions,
};

use super::{Budget, Failure, Opener, Store};
use crate::report::bytes;
use crate::work::{Put, Values};
use crate::{measure, orders};

/// The column families.
const DATA: &str = "default";
const INDEXES: &str = "indexes";

/// The read-ahead of a scan, as RocksDB's manual advises for direct I/O.
const READ_AHEAD_BYTES: usize = 2 << 20;

/// Opens RocksDB, with or without key-value separation.
pub struct OpenRocksdb {
    /// Store values in blob files, which are garbage-collected during compaction.
    pub blobs: bool,
    /// Orders are compressed and indexed.
    pub values: Values,
}

/// An open database.
pub struct RocksdbStore {
    database: DB,
    values: Values,
}

impl OpenRocksdb {
    /// Summarizes the settings.
    pub fn settings(budget: Budget) -> String {
        format!(
            "a WriteBatch each with sync, recycled WALs; block cache {}, memtables {}, Bloom filter of 10 bits, \
             leveled compaction, 2 background jobs, direct I/O except for the WAL; for orders, zstd level 1 and \
             blocks of 8 KiB",
            bytes(budget.cache_bytes),
            bytes(budget.memtable_bytes)
        )
    }

    fn family_options(&self, name: &str, cache: &Cache, memtable_bytes: u64) -> Options {
        let (mut options, mut table) = (Options::default(), BlockBasedOptions::default());
        options.set_write_buffer_size(memtable_bytes as usize);
        // Krita's throttle also reaches its full delay at four times the budget.
        options.set_max_write_buffer_number(4);
        // The proportions of the defaults. A base level much larger than level 0 would be rewritten too often.
        options.set_target_file_size_base(memtable_bytes);
        options.set_max_bytes_for_level_base(4 * memtable_bytes);
        match self.values {
            Values::Random => options.set_compression_type(DBCompressionType::None),
            Values::Orders => {
                // Krita's level and block size. The other three arguments are the defaults.
                options.set_compression_options(-14, 1, 0, 0);
                options.set_compression_type(DBCompressionType::Zstd);
                options.set_blob_compression_type(DBCompressionType::Zstd);
                table.set_block_size(8 << 10);
            }
        }
        table.set_block_cache(cache);
        // Indexes are only scanned.
        if name == DATA {
            table.set_bloom_filter(10.0, false);
        }
        options.set_block_based_table_factory(&table);
        if self.blobs {
            options.set_enable_blob_files(true);
            options.set_min_blob_size(64);
            options.set_enable_blob_gc(true);
        }
        options
    }
}

impl Opener for OpenRocksdb {
    type Store = RocksdbStore;

    async fn open(&self, directory: &Path, budget: Budget) -> Result<RocksdbStore, Failure> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_max_background_jobs(2);
        // Syncing a reused file needs no commit of the file system's journal. Krita reuses its segments too.
        options.set_recycle_log_file_num(4);
        options.set_use_direct_reads(true);
        options.set_use_direct_io_for_flush_and_compaction(true);
        let cache = Cache::new_lru_cache(usize::try_from(budget.cache_bytes)?);
        let total = budget.memtable_bytes;
        let memtables = match self.values {
            Values::Random => vec![(DATA, total)],
            Values::Orders => vec![(DATA, total - total / 5), (INDEXES, total / 5)],
        };
        let families =
            memtables.iter().map(|&(name, bytes)| (name, self.family_options(name, &cache, bytes)));
        Ok(RocksdbStore {
            database: DB::open_cf_with_opts(&options, directory, families)?,
            values: self.values,
        })
    }

    async fn wait(&self, duration: Duration) {
        measure::sleep(duration);
    }
}

impl RocksdbStore {
    fn family(&self, name: &str) -> &ColumnFamily {
        self.database.cf_handle(name).expect("the workload's column families are open")
    }

    fn families(&self) -> impl Iterator<Item = &ColumnFamily> {
        [DATA, INDEXES].into_iter().filter_map(|name| self.database.cf_handle(name))
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), Failure> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        Ok(self.database.write_opt(batch, &options)?)
    }

    fn scan_family(&self, name: &str) -> Result<(u64, u64), Failure> {
        let mut options = ReadOptions::default();
        options.set_readahead_size(READ_AHEAD_BYTES);
        options.fill_cache(false);
        let mut iterator = self.database.raw_iterator_cf_opt(self.family(name), options);
        iterator.seek_to_first();
        let (mut keys, mut bytes) = (0, 0);
        while let Some(value) = iterator.value() {
            (keys, bytes) = (keys + 1, bytes + value.len() as u64);
            iterator.next();
        }
        iterator.status()?;
        Ok((keys, bytes))
    }
}

impl Store for RocksdbStore {
    async fn write(&mut self, puts: Vec<Put>) -> Result<(), Failure> {
        let mut batch = WriteBatch::default();
        for put in &puts {
            batch.put(&put.key, &put.value);
            if self.values == Values::Orders {
                for entry in orders::entries(&put.key, &put.value) {
                    batch.put_cf(self.family(INDEXES), entry, []);
                }
            }
        }
        self.commit(batch)
    }

    async fn overwrite_orders(&mut self, puts: Vec<Put>) -> Result<(), Failure> {
        let (mut batch, indexes) = (WriteBatch::default(), self.family(INDEXES));
        let keys = puts.iter().map(|put| &put.key);
        for (put, old) in puts.iter().zip(self.database.batched_multi_get_cf(self.family(DATA), keys, false))
        {
            let old = orders::entries(&put.key, &old?.ok_or("cannot overwrite an order: it is missing")?);
            for (old, new) in old.into_iter().zip(orders::entries(&put.key, &put.value)) {
                if old != new {
                    batch.single_delete_cf(indexes, old);
                    batch.put_cf(indexes, new, []);
                }
            }
            batch.put(&put.key, &put.value);
        }
        self.commit(batch)
    }

    async fn delete_orders(&mut self) -> Result<(), Failure> {
        // The indexes cover exactly the prefix, so their entries are a range too.
        let ranges = [(DATA, orders::PREFIX, orders::PREFIX_END), (INDEXES, &[0], &[0xff])];
        let mut batch = WriteBatch::default();
        for (name, start, end) in ranges {
            batch.delete_range_cf(self.family(name), start, end);
        }
        self.commit(batch)?;
        for (name, start, end) in ranges {
            self.database.delete_file_in_range_cf(self.family(name), start, end)?;
            self.database.compact_range_cf(self.family(name), Some(start), Some(end));
        }
        Ok(())
    }

    async fn index_entries(&self) -> Result<u64, Failure> {
        Ok(self.scan_family(INDEXES)?.0)
    }

    async fn flush(&self) -> Result<(), Failure> {
        Ok(self.families().try_for_each(|family| self.database.flush_cf(family))?)
    }

    fn table_bytes(&self) -> Result<u64, Failure> {
        let mut bytes = 0;
        for family in self.families() {
            for property in ["rocksdb.total-sst-files-size", "rocksdb.total-blob-file-size"] {
                bytes += self.database.property_int_value_cf(family, property)?.unwrap_or(0);
            }
        }
        Ok(bytes)
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.database.get(key)?)
    }

    async fn scan(&self) -> Result<(u64, u64), Failure> {
        self.scan_family(DATA)
    }

    async fn close(self) -> Result<(), Failure> {
        self.database.cancel_all_background_work(true);
        Ok(())
    }
}
