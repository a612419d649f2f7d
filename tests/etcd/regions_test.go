package etcd

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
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
