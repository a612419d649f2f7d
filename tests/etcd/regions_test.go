package etcd

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
)

// A split would give each commit a second phase, and one member would still order them all.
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
