package clients

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/oracle"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	txnPrefix      = "model/"
	lockWaitMillis = 1000
	// Old enough for a follower to serve a stale read alone.
	staleness = 3 * time.Second
)

type locking string

const (
	optimistic  locking = "optimistic"
	pessimistic locking = "pessimistic"
	fair        locking = "fair"
)

var (
	lockings  = []locking{optimistic, pessimistic, fair}
	protocols = []string{"2pc", "async_commit", "1pc"}
)

// useProtocol allows a commit protocol. The client falls back to a slower one where it must.
func useProtocol(txn *txnkv.KVTxn, protocol string) {
	txn.SetEnableAsyncCommit(protocol != "2pc")
	txn.SetEnable1PC(protocol == "1pc")
}

func TestTransactionsUnderFaults(t *testing.T) {
	var histories []*txnHistory
	var workloads []workload
	for _, s := range txnSpaces(t) {
		h := &txnHistory{client: newTxnClient(t, s), covered: map[string]int{}}
		histories = append(histories, h)
		workers := []func(*rand.Rand) error{h.read}
		for _, mode := range lockings {
			workers = append(workers, func(chance *rand.Rand) error { return h.write(chance, mode) })
		}
		workloads = append(workloads, workload{s, txnPrefix, workers})
	}
	runUnderFaults(t, workloads...)
	for _, h := range histories {
		h.complete(t)
		h.verify(t)
	}
}

type txnRecord struct {
	locking           locking
	startTS, commitTS uint64
	keys              []string
	// The values of the keys that the transaction read, and wrote. A missing key is deleted.
	read, written model
}

type readRecord struct {
	what      string
	timestamp uint64
	found     []pair
	expected  func(model) []pair
}

// A txnHistory records concurrent transactions and reads. Replaying the commits in the order of
// their timestamps must explain every read, and show no lost update.
type txnHistory struct {
	client txnClient

	mutex sync.Mutex
	// A transaction whose commit certainly failed is not recorded: no read may show its values.
	committed, undetermined []txnRecord
	reads                   []readRecord
	lastCommitTS            uint64
	// Commits by locking mode and protocol.
	covered map[string]int
}

// write commits one transaction, which reads its keys and then sets or deletes them.
func (h *txnHistory) write(chance *rand.Rand, mode locking) error {
	var violation error
	err := retry(func() error {
		h.mutex.Lock()
		acknowledged := h.lastCommitTS
		h.mutex.Unlock()
		txn, err := h.client.Begin()
		if err != nil {
			return err
		}
		if txn.StartTS() < acknowledged {
			violation = fmt.Errorf("a transaction began at %d, after a commit at %d returned", txn.StartTS(), acknowledged)
			return nil
		}
		return h.run(txn, chance, mode)
	})
	return cmp.Or(violation, err)
}

func (h *txnHistory) run(txn *txnkv.KVTxn, chance *rand.Rand, mode locking) error {
	txn.SetPessimistic(mode != optimistic)
	useProtocol(txn, protocols[chance.Intn(len(protocols))])
	record := txnRecord{mode, txn.StartTS(), 0, randomKeys(chance, txnPrefix, 1+chance.Intn(4)), model{}, model{}}
	for _, key := range record.keys {
		value, err := h.client.readForUpdate(txn, mode, key)
		if value != "" {
			record.read[key] = value
		}
		if err == nil && chance.Intn(5) == 0 {
			err = txn.Delete([]byte(key))
		} else if err == nil {
			record.written[key] = uniqueValue(chance)
			err = txn.Set([]byte(key), []byte(record.written[key]))
		}
		if err != nil {
			// Locks that the rollback does not reach expire.
			_ = txn.Rollback()
			return err
		}
	}
	info, err := commit(txn)

	h.mutex.Lock()
	defer h.mutex.Unlock()
	if err == nil {
		record.commitTS = info.CommitTS
		h.committed = append(h.committed, record)
		h.lastCommitTS = max(h.lastCommitTS, info.CommitTS)
		h.covered[string(mode)+" "+info.Protocol]++
	} else if tikverr.IsErrorUndetermined(err) {
		h.undetermined = append(h.undetermined, record)
	}
	return err
}

// readForUpdate returns a key's value, or "". It locks the key unless the mode is optimistic.
func (c txnClient) readForUpdate(txn *txnkv.KVTxn, mode locking, key string) (string, error) {
	if mode == optimistic {
		return getValue(txn.GetSnapshot(), key)
	}
	if mode == fair {
		txn.StartAggressiveLocking()
	}
	for {
		lock, err := c.lock(txn, key, lockWaitMillis)
		switch {
		case mode != fair:
		case err != nil:
			txn.CancelAggressiveLocking(ctx)
		case lock.LockedWithConflictTS != 0:
			// As TiDB does: keep the lock, and repeat the statement with a newer timestamp.
			txn.RetryAggressiveLocking(ctx)
			continue
		default:
			txn.DoneAggressiveLocking(ctx)
		}
		return string(lock.Value), err
	}
}

func (c txnClient) lock(txn *txnkv.KVTxn, key string, waitMillis int64) (kv.ReturnedValue, error) {
	forUpdateTS, err := c.GetTimestamp(ctx)
	if err != nil {
		return kv.ReturnedValue{}, err
	}
	lock := kv.NewLockCtx(forUpdateTS, waitMillis, time.Now())
	lock.InitReturnValues(1)
	err = txn.LockKeys(ctx, lock, []byte(key))
	return lock.Values[key], err
}

// read records one get, batch get or scan, at the leader, at a follower, or stale.
func (h *txnHistory) read(chance *rand.Rand) error {
	return retry(func() error {
		timestamp, err := h.client.GetTimestamp(ctx)
		if err != nil {
			return err
		}
		source := []string{"leader", "follower", "stale"}[chance.Intn(3)]
		if source == "stale" {
			timestamp = oracle.GoTimeToTS(oracle.GetTimeFromTS(timestamp).Add(-staleness))
		}
		snapshot := h.client.GetSnapshot(timestamp)
		snapshot.SetScanBatchSize(2 + chance.Intn(keyCount))
		snapshot.SetIsStalenessReadOnly(source == "stale")
		if source == "follower" {
			snapshot.SetReplicaRead(kv.ReplicaReadFollower)
		}

		record := readRecord{timestamp: timestamp}
		if chance.Intn(2) == 0 {
			keys := randomKeys(chance, txnPrefix, 1+chance.Intn(10))
			record.what = fmt.Sprintf("%s get of %s", source, keys)
			record.expected = func(m model) []pair { return m.get(keys) }
			var found model
			found, err = getValues(snapshot, keys)
			record.found = found.get(keys)
		} else {
			bounds, reverse := randomKeys(chance, txnPrefix, 2), chance.Intn(2) == 0
			record.what = fmt.Sprintf("%s scan of %s, reverse %t", source, bounds, reverse)
			record.expected = func(m model) []pair { return m.scan(bounds[0], bounds[1], reverse) }
			record.found, err = scanSnapshot(snapshot, bounds[0], bounds[1], reverse)
		}
		if err == nil {
			h.mutex.Lock()
			defer h.mutex.Unlock()
			h.reads = append(h.reads, record)
		}
		return err
	})
}

// complete runs until every mode has been used, reads all keys, and settles undetermined commits.
func (h *txnHistory) complete(t *testing.T) {
	chance, seen := rand.New(rand.NewSource(1)), h.client.seen
	check(t, retry(func() error {
		if len(h.covered) == len(lockings)*len(protocols) && seen.replicaReads.Load() > 0 && seen.staleReads.Load() > 0 {
			return nil
		}
		check(t, h.write(chance, lockings[chance.Intn(len(lockings))]))
		check(t, h.read(chance))
		return fmt.Errorf("only %v, %d replica reads and %d stale reads", h.covered, seen.replicaReads.Load(), seen.staleReads.Load())
	}))

	// The scan resolves the locks that undetermined commits have left.
	last := readRecord{what: "last scan", timestamp: h.client.now(t)}
	end := numberedKey(txnPrefix, keyCount)
	last.expected = func(m model) []pair { return m.scan(txnPrefix, end, false) }
	check(t, retry(func() (err error) {
		last.found, err = scanSnapshot(h.client.GetSnapshot(last.timestamp), txnPrefix, end, false)
		return err
	}))
	h.reads = append(h.reads, last)

	// Few runs have an undetermined commit, so a known one shows that the lookup works.
	known := h.committed[len(h.committed)-1]
	if found := h.client.commitTS(t, known.keys[0], known.startTS); found != known.commitTS {
		t.Fatalf("transaction %d committed at %d, not %d", known.startTS, known.commitTS, found)
	}
	for _, record := range h.undetermined {
		if record.commitTS = h.client.commitTS(t, record.keys[0], record.startTS); record.commitTS != 0 {
			h.committed = append(h.committed, record)
		}
	}
}

// commitTS returns when a transaction that has ended committed a key, or 0. It does not use versions:
// in a keyspace, client-go encodes the key of that request as if it were a region boundary.
func (c txnClient) commitTS(t *testing.T, key string, startTS uint64) (commitTS uint64) {
	t.Helper()
	check(t, retry(func() error {
		status := &kvrpcpb.CheckTxnStatusRequest{PrimaryKey: []byte(key), LockTs: startTS, RollbackIfNotExist: true}
		response, err := c.send(key, tikvrpc.NewRequest(tikvrpc.CmdCheckTxnStatus, status))
		if err != nil {
			return err
		}
		body := response.Resp.(*kvrpcpb.CheckTxnStatusResponse)
		if body.RegionError != nil || body.Error != nil {
			return fmt.Errorf("status of %d at %s: %v", startTS, key, body)
		}
		commitTS = body.CommitVersion
		return nil
	}))
	return commitTS
}

// versions returns a key's lock and commit records.
func (c txnClient) versions(t *testing.T, key string) (info *kvrpcpb.MvccInfo) {
	t.Helper()
	check(t, retry(func() error {
		request := tikvrpc.NewRequest(tikvrpc.CmdMvccGetByKey, &kvrpcpb.MvccGetByKeyRequest{Key: []byte(key)})
		response, err := c.send(key, request)
		if err != nil {
			return err
		}
		body := response.Resp.(*kvrpcpb.MvccGetByKeyResponse)
		if body.RegionError != nil || body.Error != "" {
			return fmt.Errorf("versions of %s: %v", key, body)
		}
		info = body.Info
		return nil
	}))
	return info
}

func (h *txnHistory) verify(t *testing.T) {
	slices.SortFunc(h.committed, func(a, b txnRecord) int { return cmp.Compare(a.commitTS, b.commitTS) })
	slices.SortFunc(h.reads, func(a, b readRecord) int { return cmp.Compare(a.timestamp, b.timestamp) })
	state, lastWrite, pending := model{}, map[string]uint64{}, h.committed
	for _, read := range h.reads {
		for ; len(pending) > 0 && pending[0].commitTS <= read.timestamp; pending = pending[1:] {
			txn := pending[0]
			what := fmt.Sprintf("%s transaction from %d to %d", txn.locking, txn.startTS, txn.commitTS)
			check(t, compare(what, txn.read.get(txn.keys), state.get(txn.keys)))
			for _, key := range txn.keys {
				if txn.locking == optimistic && lastWrite[key] > txn.startTS {
					t.Fatalf("%s overwrote the commit of %s at %d", what, key, lastWrite[key])
				}
				lastWrite[key] = txn.commitTS
				delete(state, key)
			}
			maps.Copy(state, txn.written)
		}
		check(t, compare(fmt.Sprintf("%s at %d", read.what, read.timestamp), read.found, read.expected(state)))
	}
	if len(pending) > 0 {
		t.Fatalf("the commit at %d is later than the last scan", pending[0].commitTS)
	}
	t.Logf("%d commits and %d reads agree with the model; %d commits were undetermined; %v",
		len(h.committed), len(h.reads), len(h.undetermined), h.covered)
}
