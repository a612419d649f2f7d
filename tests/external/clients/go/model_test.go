package clients

import (
	"fmt"
	"math/rand"
	"slices"
	"strings"
)

type pair struct{ key, value string }

// A model is what the keys of a workload must hold.
type model map[string]string

// scan returns the pairs in [lower, upper).
func (m model) scan(lower, upper string, reverse bool) (pairs []pair) {
	for key, value := range m {
		if lower <= key && key < upper {
			pairs = append(pairs, pair{key, value})
		}
	}
	slices.SortFunc(pairs, func(a, b pair) int { return strings.Compare(a.key, b.key) })
	if reverse {
		slices.Reverse(pairs)
	}
	return pairs
}

// get returns the pairs of those keys that exist.
func (m model) get(keys []string) (pairs []pair) {
	for _, key := range keys {
		if value, exists := m[key]; exists {
			pairs = append(pairs, pair{key, value})
		}
	}
	return pairs
}

func compare(what string, found, expected []pair) error {
	if !slices.Equal(found, expected) {
		return fmt.Errorf("%s:\nfound    %.40q\nexpected %.40q", what, found, expected)
	}
	return nil
}

// randomKeys returns distinct keys in ascending order.
func randomKeys(chance *rand.Rand, prefix string, count int) (keys []string) {
	for _, number := range chance.Perm(keyCount)[:count] {
		keys = append(keys, numberedKey(prefix, number))
	}
	slices.Sort(keys)
	return keys
}

// uniqueValue is short or long: a transaction's long values are stored apart from its locks.
func uniqueValue(chance *rand.Rand) string {
	return fmt.Sprintf("%016x", chance.Uint64()) + strings.Repeat(".", 400*chance.Intn(2))
}

func toBytes(texts []string) (all [][]byte) {
	for _, text := range texts {
		all = append(all, []byte(text))
	}
	return all
}
