//go:build v2.0.4

package clients

import (
	"testing"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	hasReverseLowerBound = false
	// After a store has restarted, only a single call makes v2.0.4 dial it again. A transactional
	// client polls each store with such calls; a raw client that batches does not.
	redialsBatchStreams = false
)

// v2.0.4 has no pipelined transactions, no named keyspaces and no meta storage.
var versionFeatures []feature

// Its raw API v2 always uses the keyspace with the id 0.
func rawV2(*testing.T) space { return space{kvrpcpb.APIVersion_V2, "DEFAULT", "r\x00\x00\x00", true} }

// Its txnkv.NewClient has no API v2.
func txnSpaces(*testing.T) []space { return []space{txnV1} }

func rawOptions(s space) []rawkv.ClientOpt { return []rawkv.ClientOpt{rawkv.WithAPIVersion(s.api)} }

func connectTxn(space) (*txnkv.Client, error) { return txnkv.NewClient(placement) }

func iterReverse(snapshot *txnkv.KVSnapshot, upper, _ []byte) (tikv.Iterator, error) {
	return snapshot.IterReverse(upper)
}

func getValue(snapshot *txnkv.KVSnapshot, key string) (string, error) {
	value, err := snapshot.Get(ctx, []byte(key))
	if tikverr.IsErrNotFound(err) {
		return "", nil
	}
	return string(value), err
}

func getValues(snapshot *txnkv.KVSnapshot, keys []string) (model, error) {
	values, err := snapshot.BatchGet(ctx, toBytes(keys))
	found := model{}
	for key, value := range values {
		found[key] = string(value)
	}
	return found, err
}
