package etcd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// awaitEvents fails unless the watch delivers exactly the revisions from one to another.
func awaitEvents(t *testing.T, watch clientv3.WatchChan, from, to int64) {
	for from <= to {
		response, isOpen := <-watch
		must(t, response.Err())
		equal(t, "the watch is open", isOpen, true)
		for _, event := range response.Events {
			equal(t, "the revision of an event", event.Kv.ModRevision, from)
			from++
		}
	}
}

func TestTheKeyspaceSpreadsOverNewStoresAndShrinksAfterACompaction(t *testing.T) {
	if *target != esker {
		t.Skip("etcd has no regions")
	}
	const keys, valueBytes = 512, 32 << 10
	small := []string{"--set", "region-mib=2", "--set", "region-max-mib=3"}
	c := startCluster(t, clusterOptions{eskerFlags: small})
	client, key := c.direct[0], func(i int) string { return fmt.Sprintf("key/%04d", i%keys) }
	first := try(client.Put(bounded(t), "before", "")).of(t).Header.Revision + 1
	watch := client.Watch(t.Context(), "key/", clientv3.WithPrefix(), clientv3.WithRev(first))
	puts := 0
	put := func() {
		try(client.Put(bounded(t), key(puts), string(randomValue(uint64(puts), valueBytes)))).of(t)
		puts++
	}
	for puts < 2*keys {
		put()
	}
	for range members {
		c.addStore(small...)
	}
	eventually(t, "stores that each have only a part", func(context.Context) error {
		put()
		regions, replicas := keyspaceRegions(t, c), map[int]int{}
		for _, region := range regions {
			for _, peer := range region.Peers {
				replicas[peer.Store]++
			}
		}
		for _, count := range replicas {
			if len(replicas) < 2*members || 4*count > 3*len(regions) {
				return fmt.Errorf("the stores have %v of %d regions", replicas, len(regions))
			}
		}
		return nil
	})
	for i := range puts {
		found := try(client.Get(bounded(t), key(i), clientv3.WithRev(first+int64(i)))).of(t)
		equal(t, "a version", valueOf(found.Kvs...) == string(randomValue(uint64(i), valueBytes)), true)
	}
	awaitEvents(t, watch, first, first+int64(puts)-1)

	size := func() int64 { return try(client.Status(bounded(t), c.endpoints[0])).of(t).DbSize }
	sizeBefore, regionsBefore := size(), len(keyspaceRegions(t, c))
	try(client.Delete(bounded(t), key(1), clientv3.WithFromKey())).of(t)
	last := try(client.Put(bounded(t), "after", "")).of(t).Header.Revision
	try(client.Compact(bounded(t), last, clientv3.WithCompactPhysical())).of(t)
	try(c.admin("config", "set", "gc-life-time", "1s")).of(t)
	try(c.admin("config", "set", "merge-cooldown-ms", "1000")).of(t)
	eventually(t, "the space and the regions", func(context.Context) error {
		if size, regions := size(), len(keyspaceRegions(t, c)); 4*size > sizeBefore || 2*regions > regionsBefore {
			return fmt.Errorf("%d of %d bytes are left, in %d of %d regions", size, sizeBefore, regions, regionsBefore)
		}
		return nil
	})
	left := try(client.Get(bounded(t), "", clientv3.WithPrefix(), clientv3.WithCountOnly())).of(t)
	equal(t, "the keys that are left", left.Count, 3)
}

func TestReadsAndWatchesOutlastARegionWithoutAQuorum(t *testing.T) {
	if *target != esker {
		t.Skip("etcd has no regions")
	}
	c := startCluster(t, clusterOptions{})
	client, store := c.direct[c.leader()], c.addStore("--labels", "holds=history")
	try(client.Put(bounded(t), "key", "1")).of(t)
	c.splitTables()
	try(c.admin("rule", "set", "history", "--txn", "--from", keyspacePrefix+"h", "--to", keyspacePrefix+"k",
		"--voters", "1:holds=history")).of(t)
	eventually(t, "history on its own store", func(context.Context) error {
		// The members' stores have the first ids.
		isThere := func(region region) bool { return len(region.Peers) == 1 && region.Peers[0].Store > members }
		if regions := keyspaceRegions(t, c); !slices.ContainsFunc(regions, isThere) {
			return fmt.Errorf("the regions are %v", regions)
		}
		return nil
	})
	// The client's own watches would hide a stream that ends.
	stream := try(pb.NewWatchClient(client.ActiveConnection()).Watch(t.Context())).of(t)
	must(t, stream.Send(createWatch("key")))
	try(stream.Recv()).of(t)
	next := func() string { return string(try(stream.Recv()).of(t).Events[0].Kv.Value) }

	store.kill()
	revision := try(client.Put(bounded(t), "key", "2")).of(t).Header.Revision
	equal(t, "the event", next(), "2")
	for what, err := range map[string]error{
		"a compaction": try(client.Compact(bounded(t), revision)).err,
		"a large put":  try(client.Put(bounded(t), "key", strings.Repeat("x", 200_000))).err,
	} {
		if err == nil || !strings.Contains(err.Error(), "takes no writes") {
			t.Errorf("%s: %v", what, err)
		}
	}
	equal(t, "the range", valueOf(try(client.Get(bounded(t), "k", clientv3.WithPrefix())).of(t).Kvs...), "2")

	store.start()
	for deadline := time.Now().Add(maxWait); try(client.Put(bounded(t), "key", "3")).err != nil; {
		equal(t, "writes are refused for too long", time.Now().After(deadline), false)
	}
	equal(t, "the event", next(), "3")
	equal(t, "the first version", valueOf(try(client.Get(bounded(t), "key", clientv3.WithRev(revision-1))).of(t).Kvs...), "1")
}
