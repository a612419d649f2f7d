package etcd

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// splitTables gives history, pairs and head a region each, so that batches go through the journal.
func (c *cluster) splitTables() {
	if *target != esker {
		return
	}
	eventually(c.t, "the split of the keyspace", func(context.Context) error {
		regions := keyspaceRegions(c.t, c)
		if len(regions) == 3 {
			return nil
		}
		_, err := c.regionCommand("split", fmt.Sprint(regions[0].ID), "--txn", "--key", keyspacePrefix+"k", "--key", keyspacePrefix+"l")
		return errors.Join(err, fmt.Errorf("it had %d regions", len(regions)))
	})
}

func TestCheckpointsAndTheJournalOutlastAKillOfAllNodes(t *testing.T) {
	if *target != esker {
		t.Skip("etcd has no regions")
	}
	const puts = 300
	c := startCluster(t, clusterOptions{})
	first := try(c.direct[0].Put(bounded(t), "before", "")).of(t).Header.Revision
	c.splitTables()
	for i := range puts {
		try(c.direct[i%members].Put(bounded(t), fmt.Sprint("key/", i%100), fmt.Sprint(i))).of(t)
	}
	page := try(http.Get("http://" + c.endpoints[c.leader()] + "/metrics")).of(t)
	metrics := string(try(io.ReadAll(page.Body)).of(t))
	must(t, page.Body.Close())
	equal(t, "a checkpoint", regexp.MustCompile(`\nesker_etcd_checkpoints_total [1-9]`).MatchString(metrics), true)
	c.restart(0, 1, 2)
	for i := range puts {
		found := try(c.direct[0].Get(bounded(t), fmt.Sprint("key/", i%100), clientv3.WithRev(first+1+int64(i)))).of(t)
		equal(t, "a version", valueOf(found.Kvs...), fmt.Sprint(i))
	}
}

// A split would have each batch written twice, and one member would still order them all.
func TestLoadDoesNotSplitTheKeyspace(t *testing.T) {
	if *target != esker {
		t.Skip("etcd has no regions")
	}
	c := startCluster(t, clusterOptions{nodes: 1, eskerFlags: []string{"--set", "hot-region-requests=10"}})
	ctx := bounded(t)
	for {
		inParallel(t, 8, func(int) error {
			return try(c.direct[0].Put(ctx, fmt.Sprint(rand.IntN(1_000)), "")).err
		})
		log := try(os.ReadFile(c.nodes[0].log)).of(t)
		equal(t, "a split by load", bytes.Contains(log, []byte("most of its store's requests")), false)
		if bytes.Contains(log, []byte("not split by load")) {
			return
		}
	}
}

// checkAffinity fails unless the keyspace's region is led on the node of placement's leader.
func (c *cluster) checkAffinity(ctx context.Context) error {
	var stores []struct {
		ID      int
		Address string
	}
	leader := c.endpoints[c.leader()]
	output, listed := command(ctx, *eskerPath, "store", "list", "--json", "--placement", leader).Output()
	regions, err := c.regions()
	if err = errors.Join(listed, json.Unmarshal(output, &stores), err); err != nil {
		return err
	}
	for _, store := range stores {
		for _, region := range regions {
			if store.Address == leader && region.Leader.Store == store.ID && strings.HasPrefix(region.Start, keyspacePrefix) {
				return nil
			}
		}
	}
	return fmt.Errorf("it is not led at %s", leader)
}

func TestTheKeyspaceIsLedBesideTheSequencer(t *testing.T) {
	if *target != esker {
		t.Skip("etcd has no regions")
	}
	c := startCluster(t, clusterOptions{})
	try(c.direct[0].Put(bounded(t), "key", "")).of(t)
	eventually(t, "the keyspace's leader", c.checkAffinity)
	c.restart(c.leader())
	eventually(t, "the keyspace's leader after a failover", c.checkAffinity)
}
