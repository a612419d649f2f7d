//go:build !v2.0.4

package clients

import (
	"strings"
	"testing"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	hasReverseLowerBound = true
	redialsBatchStreams  = true
)

var versionFeatures = []feature{
	{"a pipelined transaction fails at once with a reason", pipelinedTransactionsAreRefused},
	{"a shared lock fails at once", sharedLocksAreRefused},
	{"a read returns the commit timestamp", commitTimestamps},
	{"an unbounded reverse scan of a keyspace", func(t *testing.T) { unboundedReverseScan(t, newKeyspace(t, "reverse", 'x')) }},
	{"meta storage responds", metaStorageResponds},
	{"GC in a keyspace spares the transactions of others", keyspaceGCSparesOthers},
}

func rawV2(t *testing.T) space { return newKeyspace(t, "raw", 'r') }

func txnSpaces(t *testing.T) []space { return []space{txnV1, newKeyspace(t, "txn", 'x')} }

func rawOptions(s space) []rawkv.ClientOpt {
	return []rawkv.ClientOpt{rawkv.WithAPIVersion(s.api), rawkv.WithKeyspace(s.keyspace)}
}

func connectTxn(s space) (*txnkv.Client, error) {
	return txnkv.NewClient(placement, txnkv.WithAPIVersion(s.api), txnkv.WithKeyspace(s.keyspace))
}

func iterReverse(snapshot *txnkv.KVSnapshot, upper, lower []byte) (tikv.Iterator, error) {
	return snapshot.IterReverse(upper, lower)
}

func getValue(snapshot *txnkv.KVSnapshot, key string) (string, error) {
	entry, err := snapshot.Get(ctx, []byte(key))
	if tikverr.IsErrNotFound(err) {
		return "", nil
	}
	return string(entry.Value), err
}

func getValues(snapshot *txnkv.KVSnapshot, keys []string) (model, error) {
	entries, err := snapshot.BatchGet(ctx, toBytes(keys))
	found := model{}
	for key, entry := range entries {
		found[key] = string(entry.Value)
	}
	return found, err
}

func pipelinedTransactionsAreRefused(t *testing.T) {
	client, key := newTxnClient(t, txnV1), "pipelined/key"
	client.expect(t, "", key)
	for name, use := range map[string]func(*txnkv.KVTxn) error{
		"Flush": func(txn *txnkv.KVTxn) error {
			check(t, txn.Set([]byte(key), []byte("value")))
			return txn.Commit(ctx)
		},
		"BufferBatchGet": func(txn *txnkv.KVTxn) error {
			_, err := txn.Get(ctx, []byte(key))
			return err
		},
	} {
		txn, err := client.Begin(tikv.WithPipelinedMemDB())
		check(t, err)
		err = failsAtOnce(t, client, name, func() error { return use(txn) })
		if !strings.Contains(strings.ToLower(err.Error()), "pipelined") {
			t.Errorf("the error of %s does not name the reason: %v", name, err)
		}
	}
	if info := client.versions(t, key); info.GetLock() != nil || len(info.GetValues()) > 0 {
		t.Errorf("the transactions left %v", info)
	}
	client.expect(t, "", key)
}

func sharedLocksAreRefused(t *testing.T) {
	client := newTxnClient(t, txnV1)
	txn := beginPessimistic(t, client)
	_, err := client.lock(txn, "shared/primary", kv.LockAlwaysWait)
	check(t, err)
	lock := kv.NewLockCtx(client.now(t), kv.LockAlwaysWait, time.Now())
	lock.InShareMode = true
	failsAtOnce(t, client, "PessimisticLock", func() error { return txn.LockKeys(ctx, lock, []byte("shared/key")) })
	check(t, txn.Rollback())
}

func commitTimestamps(t *testing.T) {
	client, key := newTxnClient(t, txnV1), "commit timestamp"
	info, err := commit(client.begin(t, "v", key))
	check(t, err)
	entry, err := client.GetSnapshot(client.now(t)).Get(ctx, []byte(key), kv.WithReturnCommitTS())
	check(t, err)
	entries, err := client.GetSnapshot(client.now(t)).BatchGet(ctx, [][]byte{[]byte(key)}, kv.WithReturnCommitTS())
	check(t, err)
	if entry.CommitTS != info.CommitTS || entries[key].CommitTS != info.CommitTS {
		t.Errorf("found %v and %v after a commit at %d", entry, entries, info.CommitTS)
	}
}

func metaStorageResponds(t *testing.T) {
	response, err := newRawClient(t, rawV1).GetPDClient().Get(ctx, []byte("/ms/0/router/registry/"))
	check(t, err)
	if len(response.Kvs) > 0 {
		t.Errorf("found %v", response.Kvs)
	}
}

func keyspaceGCSparesOthers(t *testing.T) {
	other, own := newKeyspace(t, "other", 'x'), newKeyspace(t, "own", 'x')
	reader := newTxnClient(t, other)
	control(t, other.splitRoute("secondary"))
	commitOnlyPrimary(t, other, "primary", "secondary")
	// The primary's commit record, which decides the secondary, is now an old version.
	check(t, reader.begin(t, "newer", "primary").Commit(ctx))

	collector := newTxnClient(t, own)
	safePoint, err := collector.GC(ctx, collector.now(t))
	t.Logf("GC returned %d, %v", safePoint, err)
	reader.expect(t, "committed", "secondary")
}
