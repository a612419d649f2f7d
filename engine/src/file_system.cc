// The file system of engines on a disk: RocksDB's own, with private files, cheaper syncs of the WAL and
// paced SST files. See file_system.rs.

#include <fcntl.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <thread>
#include <utility>

#include "options.h"
#include "pacer.h"
#include "rocksdb/env.h"
#include "rocksdb/file_system.h"

using namespace ROCKSDB_NAMESPACE;

// The number of blocks that a busy WAL preallocates in one step.
extern "C" const uint64_t esker_busy_wal_blocks = 32;

namespace {

// A WAL is written in whole pages, which suits both direct I/O and the page cache.
constexpr size_t kPageBytes = 4 << 10;
// The largest single write to a WAL file.
constexpr size_t kWalBufferBytes = 1 << 20;
// The zero padding that follows a write that extends a WAL.
constexpr size_t kPaddingBytes = 64 << 10;
// The fewest zeros that follow a write to a recycled file. They cover the next record header, even if
// it lies in the next block.
constexpr size_t kTerminatorBytes = 2 * 11;
// A larger write is not padded, because too few such writes would fit into the padding.
constexpr size_t kMaxPaddedWriteBytes = 8 << 10;
// A WAL is busy if it fills its preallocated space within this time. It then preallocates in large
// steps, if the disk has space for `kMinFreeSteps` of them.
constexpr std::chrono::seconds kBusyTime{10};
constexpr uint64_t kMinFreeSteps = 64;
// With less free space than this, deleted files are freed at once instead of in steps.
constexpr uint64_t kMinFreeBytes = uint64_t{8} << 30;

// Writes to an SST file pause only while it grows this many times as fast as the WALs, so that it
// cannot fall behind them.
constexpr uint64_t kMinLead = 4;
// A pause lasts as long as the write before it, up to this.
constexpr std::chrono::milliseconds kMaxPause{5};

// The bytes written to all WALs of the process, which usually share a disk.
std::atomic<uint64_t> wal_bytes{0};

size_t RoundUp(size_t bytes, size_t unit) { return (bytes + unit - 1) / unit * unit; }

uint64_t FreeBytes(const std::string& path) {
  struct statvfs disk;
  return statvfs(path.c_str(), &disk) == 0 ? uint64_t{disk.f_bavail} * disk.f_frsize : 0;
}

// The paths of the process's open WALs. RocksDB may ask to recycle a WAL while another of its threads
// is still closing it, and closing sets the file's length.
class OpenWals {
 public:
  void Add(const std::string& path) {
    const std::lock_guard lock(mutex_);
    paths_.insert(path);
  }

  void Remove(const std::string& path) {
    const std::lock_guard lock(mutex_);
    if (const auto found = paths_.find(path); found != paths_.end()) paths_.erase(found);
  }

  bool Contains(const std::string& path) {
    const std::lock_guard lock(mutex_);
    return paths_.contains(path);
  }

 private:
  std::mutex mutex_;
  std::multiset<std::string> paths_;
};

// It is never destroyed, because RocksDB's threads may outlive `main`.
OpenWals& open_wals = *new OpenWals;

// A WAL whose writes overwrite zero padding, or the `recycled_bytes` of an earlier WAL. Zeros always
// follow its last record.
class Wal final : public FSWritableFileOwnerWrapper {
 public:
  Wal(std::unique_ptr<FSWritableFile> file, std::string path, uint64_t recycled_bytes)
      : FSWritableFileOwnerWrapper(std::move(file)),
        path_(std::move(path)),
        page_(std::max(kPageBytes, target()->GetRequiredBufferAlignment())),
        buffer_(static_cast<char*>(std::aligned_alloc(page_, kWalBufferBytes + page_)), std::free),
        recycled_bytes_(recycled_bytes),
        file_bytes_(recycled_bytes) {
    open_wals.Add(path_);
  }

  // This class aligns the writes, so RocksDB must not.
  bool use_direct_io() const override { return false; }

  uint64_t GetFileSize(const IOOptions&, IODebugContext*) override { return start_ + used_; }

  // A busy WAL gets a few large extents. With many extents, each sync would also write a block of the
  // extent tree.
  void PrepareWrite(size_t offset, size_t bytes, const IOOptions& options, IODebugContext* debug) override {
    size_t block, blocks, end = offset + bytes;
    target()->GetPreallocationStatus(&block, &blocks);
    if (block == 0 || end <= std::max<uint64_t>(block * blocks, recycled_bytes_)) return;
    const auto now = std::chrono::steady_clock::now();
    const bool is_busy = now - std::exchange(preallocated_at_, now) < kBusyTime && blocks > 0;
    const size_t step = esker_busy_wal_blocks * block;
    if (is_busy && FreeBytes(path_) >= kMinFreeSteps * step) end = RoundUp(end, step);
    target()->PrepareWrite(offset, end - offset, options, debug);
  }

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    if (!buffer_) return IOStatus::IOError("no memory for the buffer of a WAL");
    for (Slice left = data; !left.empty();) {
      const size_t bytes = std::min(left.size(), kWalBufferBytes - used_);
      std::memcpy(buffer_.get() + used_, left.data(), bytes);
      used_ += bytes;
      left.remove_prefix(bytes);
      if (used_ == kWalBufferBytes) {
        if (IOStatus status = Flush(options, debug); !status.ok()) return status;
      }
    }
    return IOStatus::OK();
  }

  IOStatus Append(const Slice& data, const IOOptions& options, const DataVerificationInfo&,
                  IODebugContext* debug) override {
    return Append(data, options, debug);
  }

  // RocksDB calls this after each record, and before each sync.
  IOStatus Flush(const IOOptions& options, IODebugContext* debug) override {
    if (used_ == written_) return IOStatus::OK();
    size_t bytes = RoundUp(used_ + (start_ + used_ < recycled_bytes_ ? kTerminatorBytes : 0), page_);
    if (start_ + bytes > file_bytes_ && used_ - written_ <= kMaxPaddedWriteBytes) {
      bytes = std::min(RoundUp(used_ + kPaddingBytes, page_), kWalBufferBytes);
    }
    std::memset(buffer_.get() + used_, 0, bytes - used_);
    IOStatus status = target()->PositionedAppend({buffer_.get(), bytes}, start_, options, debug);
    if (!status.ok()) return status;
    wal_bytes.fetch_add(used_ - written_, std::memory_order_relaxed);
    file_bytes_ = std::max<uint64_t>(file_bytes_, start_ + bytes);
    // The last page is written again until it is full.
    const size_t whole = used_ / page_ * page_;
    std::memmove(buffer_.get(), buffer_.get() + whole, used_ - whole);
    start_ += whole;
    written_ = used_ -= whole;
    return status;
  }

  // Early writeback is pointless for a WAL, because the next sync comes soon.
  IOStatus RangeSync(uint64_t, uint64_t, const IOOptions&, IODebugContext*) override {
    return IOStatus::OK();
  }

  // Removes the padding, and the remains of a failed write. A recycled file keeps its length for the
  // next WAL.
  IOStatus Close(const IOOptions& options, IODebugContext* debug) override {
    const uint64_t kept = used_ == written_ ? recycled_bytes_ : 0;
    const IOStatus truncated = target()->Truncate(std::max(start_ + written_, kept), options, debug);
    const IOStatus closed = target()->Close(options, debug);
    open_wals.Remove(path_);
    return truncated.ok() ? closed : truncated;
  }

 private:
  const std::string path_;
  const size_t page_;
  // Holds `used_` bytes from file offset `start_` on. The first `written_` of them are already in the
  // file.
  const std::unique_ptr<char, void (*)(void*)> buffer_;
  uint64_t start_ = 0;
  size_t used_ = 0;
  size_t written_ = 0;
  const uint64_t recycled_bytes_;
  // The file's length, including the padding.
  uint64_t file_bytes_;
  std::chrono::steady_clock::time_point preallocated_at_;
};

// An SST file that pauses between its writes, so that the WAL's writes get through.
class PacedFile final : public FSWritableFileOwnerWrapper {
 public:
  PacedFile(std::unique_ptr<FSWritableFile> file, const std::string& path)
      : FSWritableFileOwnerWrapper(std::move(file)),
        descriptor_(use_direct_io() ? -1 : open(path.c_str(), O_RDONLY | O_CLOEXEC)) {}
  ~PacedFile() override {
    if (descriptor_ >= 0) close(descriptor_);
  }

  using FSWritableFileOwnerWrapper::PositionedAppend;

  // Preallocate nothing. A compaction asks for its maximum file size, but a region boundary may end the
  // file at a 30th of that.
  void SetPreallocationBlockSize(size_t) override {}

  // With direct I/O, RocksDB writes through this call.
  IOStatus PositionedAppend(const Slice& data, uint64_t offset, const IOOptions& options,
                            IODebugContext* debug) override {
    return Pace(data.size(), options,
                [&] { return target()->PositionedAppend(data, offset, options, debug); });
  }

  // Without direct I/O, RocksDB calls this to begin the writeback of a range.
  IOStatus RangeSync(uint64_t offset, uint64_t bytes, const IOOptions& options,
                     IODebugContext* debug) override {
    return Pace(bytes, options, [&] {
      return WriteBack(offset + bytes) ? IOStatus::OK() : target()->RangeSync(offset, bytes, options, debug);
    });
  }

 private:
  // Waits for the previous writeback, and begins to write back everything up to `end`. RocksDB's
  // `strict_bytes_per_sync` does this too, but falls back to a full sync where the system call is
  // missing. The file's final sync reports any error.
  bool WriteBack([[maybe_unused]] uint64_t end) const {
#ifdef __linux__
    return sync_file_range(descriptor_, 0, end, SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE) == 0;
#else
    return false;
#endif
  }

  template <typename Write>
  IOStatus Pace(uint64_t bytes, const IOOptions& options, Write write) {
    const auto began = std::chrono::steady_clock::now();
    const IOStatus status = write();
    const auto took = std::chrono::steady_clock::now() - began;
    const uint64_t logged = wal_bytes.load(std::memory_order_relaxed);
    const uint64_t advance = logged - std::exchange(logged_, logged);
    // RocksDB raises the priority when writes already wait for flushes or compactions.
    if (options.rate_limiter_priority == Env::IO_USER || esker::PaceFlush(bytes)) return status;
    if (advance > 0 && advance * kMinLead < bytes) {
      std::this_thread::sleep_for(std::min<std::chrono::nanoseconds>(took, kMaxPause));
    }
    return status;
  }

  // A second descriptor for writeback, because RocksDB does not expose its own.
  const int descriptor_;
  uint64_t logged_ = wal_bytes.load(std::memory_order_relaxed);
};

// An SST file whose reads wait for the pacer if they come from a compaction.
class PacedInput final : public FSRandomAccessFileOwnerWrapper {
 public:
  using FSRandomAccessFileOwnerWrapper::FSRandomAccessFileOwnerWrapper;

  IOStatus Read(uint64_t offset, size_t bytes, const IOOptions& options, Slice* result,
                char* scratch, IODebugContext* debug) const override {
    esker::PaceCompaction(bytes);
    return target()->Read(offset, bytes, options, result, scratch, debug);
  }

  // Refusing the call makes RocksDB read ahead into its own buffer. Otherwise each block would cost a
  // system call.
  IOStatus Prefetch(uint64_t offset, size_t bytes, const IOOptions& options, IODebugContext* debug) override {
    if (options.io_activity == Env::IOActivity::kCompaction) return IOStatus::NotSupported();
    return target()->Prefetch(offset, bytes, options, debug);
  }
};

#ifdef F_FULLFSYNC
// On macOS `fsync` leaves data in the drive's cache, and librocksdb-sys builds RocksDB without the call that
// flushes it. This makes that call after each of RocksDB's syncs.
class DriveCache {
 public:
  explicit DriveCache(const std::string& path) : descriptor_(open(path.c_str(), O_RDONLY | O_CLOEXEC)) {}
  DriveCache(const DriveCache&) = delete;
  ~DriveCache() {
    if (descriptor_ >= 0) close(descriptor_);
  }

  IOStatus FlushAfter(IOStatus synced) const {
    if (!synced.ok() || fcntl(descriptor_, F_FULLFSYNC) == 0) return synced;
    return IOStatus::IOError("while fcntl(F_FULLFSYNC)", std::strerror(errno));
  }

 private:
  const int descriptor_;
};

class DurableFile final : public FSWritableFileOwnerWrapper {
 public:
  DurableFile(std::unique_ptr<FSWritableFile> file, const std::string& path)
      : FSWritableFileOwnerWrapper(std::move(file)), cache_(path) {}

  IOStatus Sync(const IOOptions& options, IODebugContext* debug) override {
    return cache_.FlushAfter(target()->Sync(options, debug));
  }

  IOStatus Fsync(const IOOptions& options, IODebugContext* debug) override {
    return cache_.FlushAfter(target()->Fsync(options, debug));
  }

 private:
  const DriveCache cache_;
};

class DurableDirectory final : public FSDirectoryWrapper {
 public:
  DurableDirectory(std::unique_ptr<FSDirectory> directory, const std::string& path)
      : FSDirectoryWrapper(std::move(directory)), cache_(path) {}

  IOStatus Fsync(const IOOptions& options, IODebugContext* debug) override {
    return cache_.FlushAfter(FSDirectoryWrapper::Fsync(options, debug));
  }

  IOStatus FsyncWithDirOptions(const IOOptions& options, IODebugContext* debug,
                               const DirFsyncOptions& reason) override {
    return cache_.FlushAfter(FSDirectoryWrapper::FsyncWithDirOptions(options, debug, reason));
  }

 private:
  const DriveCache cache_;
};
#endif

// Makes a sync of the file reach the medium, on systems where RocksDB's own does not.
void MakeDurable([[maybe_unused]] std::unique_ptr<FSWritableFile>* file, [[maybe_unused]] const std::string& path) {
#ifdef F_FULLFSYNC
  *file = std::make_unique<DurableFile>(std::move(*file), path);
#endif
}

// RocksDB creates files that all users may read. Their folder is private, so nobody opens one before this, and a
// file system without modes is no reason to fail.
IOStatus MakePrivate(IOStatus created, const std::string& path) {
  if (created.ok()) chmod(path.c_str(), S_IRUSR | S_IWUSR);
  return created;
}

// Takes ownership of a deleted file's descriptor. See deleter.rs.
using CloseDeleted = void (*)(int);

class Files final : public FileSystemWrapper {
 public:
  Files(bool direct_wal, CloseDeleted close_deleted)
      : FileSystemWrapper(FileSystem::Default()), direct_wal_(direct_wal), close_deleted_(close_deleted) {}

  const char* Name() const override { return "esker.Files"; }

  FileOptions OptimizeForLogWrite(const FileOptions& options, const DBOptions& db) const override {
    FileOptions wal = target()->OptimizeForLogWrite(options, db);
    wal.writable_file_max_buffer_size = kWalBufferBytes;
    return wal;
  }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& given,
                           std::unique_ptr<FSWritableFile>* file, IODebugContext* debug) override {
    const bool is_wal = path.ends_with(".log");
    FileOptions options = given;
    if (is_wal) options.use_direct_writes = direct_wal_;
    IOStatus status = target()->NewWritableFile(path, options, file, debug);
    if (!status.ok() && std::exchange(options.use_direct_writes, false)) {
      status = target()->NewWritableFile(path, options, file, debug);
    }
    if (!status.ok()) return status;
    MakeDurable(file, path);
    if (is_wal) {
      *file = std::make_unique<Wal>(std::move(*file), path, 0);
    } else if (path.ends_with(".sst")) {
      *file = std::make_unique<PacedFile>(std::move(*file), path);
    }
    return MakePrivate(status, path);
  }

  IOStatus NewLogger(const std::string& path, const IOOptions& options, std::shared_ptr<Logger>* logger,
                     IODebugContext* debug) override {
    return MakePrivate(target()->NewLogger(path, options, logger, debug), path);
  }

  IOStatus LockFile(const std::string& path, const IOOptions& options, FileLock** lock,
                    IODebugContext* debug) override {
    return MakePrivate(target()->LockFile(path, options, lock, debug), path);
  }

#ifdef F_FULLFSYNC
  IOStatus NewDirectory(const std::string& path, const IOOptions& options, std::unique_ptr<FSDirectory>* directory,
                        IODebugContext* debug) override {
    const IOStatus status = target()->NewDirectory(path, options, directory, debug);
    if (status.ok()) *directory = std::make_unique<DurableDirectory>(std::move(*directory), path);
    return status;
  }
#endif

  // Recycles a WAL. If the old file cannot be reused for any reason, it is deleted and a new file is
  // created.
  IOStatus ReuseWritableFile(const std::string& path, const std::string& old_path, const FileOptions& given,
                             std::unique_ptr<FSWritableFile>* file, IODebugContext* debug) override {
    struct stat old;
    // A file with another hard link is still in use, and must not be overwritten.
    if (!open_wals.Contains(old_path) && lstat(old_path.c_str(), &old) == 0 && S_ISREG(old.st_mode) &&
        old.st_nlink == 1) {
      FileOptions options = given;
      options.use_direct_writes = direct_wal_;
      IOStatus status = target()->ReuseWritableFile(path, old_path, options, file, debug);
      if (!status.ok() && std::exchange(options.use_direct_writes, false)) {
        status = target()->ReuseWritableFile(path, old_path, options, file, debug);
      }
      if (status.ok()) {
        MakeDurable(file, path);
        *file = std::make_unique<Wal>(std::move(*file), path, old.st_size);
        return status;
      }
    }
    DeleteFile(old_path, IOOptions(), debug).PermitUncheckedError();
    return NewWritableFile(path, given, file, debug);
  }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& given,
                               std::unique_ptr<FSRandomAccessFile>* file,
                               IODebugContext* debug) override {
    FileOptions options = given;
    IOStatus status = target()->NewRandomAccessFile(path, options, file, debug);
    if (!status.ok() && std::exchange(options.use_direct_reads, false)) {
      status = target()->NewRandomAccessFile(path, options, file, debug);
    }
    if (status.ok()) *file = std::make_unique<PacedInput>(std::move(*file));
    return status;
  }

  IOStatus DeleteFile(const std::string& path, const IOOptions& options, IODebugContext* debug) override {
    const bool is_paced = (path.ends_with(".log") || path.ends_with(".sst")) && FreeBytes(path) >= kMinFreeBytes;
    // Do not follow a symbolic link: its target must not be truncated.
    const int descriptor = is_paced ? open(path.c_str(), O_WRONLY | O_NOFOLLOW | O_CLOEXEC) : -1;
    const IOStatus status = target()->DeleteFile(path, options, debug);
    if (descriptor >= 0) close_deleted_(descriptor);
    return status;
  }

 private:
  const bool direct_wal_;
  const CloseDeleted close_deleted_;
};

Env* NewEnv(bool direct_wal, CloseDeleted close_deleted) {
  return NewCompositeEnv(std::make_shared<Files>(direct_wal, close_deleted)).release();
}

}  // namespace

extern "C" void esker_use_file_system(rocksdb_options_t* database, bool direct_wal, CloseDeleted close_deleted) {
  // They are never destroyed, like RocksDB's default environment, whose threads they use.
  static Env* const buffered = NewEnv(false, close_deleted);
  static Env* const direct = NewEnv(true, close_deleted);
  database->rep.env = direct_wal ? direct : buffered;
}
