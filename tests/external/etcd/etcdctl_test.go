package etcd

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
)

type etcdctl struct {
	t     *testing.T
	flags []string
}

func newEtcdctl(t *testing.T, endpoints []string, flags ...string) etcdctl {
	common := []string{"--endpoints", strings.Join(endpoints, ","), "--command-timeout", "30s", "--dial-timeout", "30s"}
	return etcdctl{t, append(common, flags...)}
}

func (e etcdctl) command(line string) *exec.Cmd {
	return command(bounded(e.t), *etcdctlPath, append(e.flags[:len(e.flags):len(e.flags)], strings.Fields(line)...)...)
}

// pipe runs a command that must succeed, and returns the words of its output.
func (e etcdctl) pipe(input, line string) string {
	e.t.Helper()
	cmd, errors := e.command(line), new(strings.Builder)
	cmd.Stdin, cmd.Stderr = strings.NewReader(input), errors
	output, err := cmd.Output()
	if err != nil {
		e.t.Fatalf("etcdctl %s: %v\n%s%s", line, err, output, errors)
	}
	return strings.Join(strings.Fields(string(output)), " ")
}

func (e etcdctl) run(line string) string {
	e.t.Helper()
	return e.pipe("", line)
}

func (e etcdctl) expect(line, want string) {
	e.t.Helper()
	equal(e.t, "etcdctl "+line, e.run(line), want)
}

func (e etcdctl) fails(line, want string) {
	e.t.Helper()
	output, err := e.command(line).CombinedOutput()
	if err == nil || !strings.Contains(string(output), want) {
		e.t.Fatalf("etcdctl %s: %v, and no %q in\n%s", line, err, want, output)
	}
}

func (e etcdctl) revisionOf(line string) int64 {
	var response struct{ Header struct{ Revision int64 } }
	must(e.t, json.Unmarshal([]byte(e.run("-w json "+line)), &response))
	return response.Header.Revision
}

// follow starts a command that goes on. next returns its next lines, and stop interrupts it.
func (e etcdctl) follow(line string) (next func(int) string, stop func()) {
	cmd := e.command(line)
	lines := bufio.NewScanner(try(cmd.StdoutPipe()).of(e.t))
	must(e.t, cmd.Start())
	stop = func() {
		_ = cmd.Process.Signal(syscall.SIGINT)
		_ = cmd.Wait()
	}
	e.t.Cleanup(stop)
	return func(count int) string {
		var read []string
		for range count {
			if !lines.Scan() {
				e.t.Fatalf("etcdctl %s ended after %q", line, read)
			}
			read = append(read, lines.Text())
		}
		return strings.Join(strings.Fields(strings.Join(read, " ")), " ")
	}, stop
}

func TestEtcdctl(t *testing.T) {
	c := startCluster(t, clusterOptions{})
	client := c.client()
	run := func(name string, test func(*testing.T, etcdctl)) {
		t.Run(name, func(t *testing.T) { test(t, newEtcdctl(t, c.endpoints)) })
	}

	run("put, get and del", func(t *testing.T, e etcdctl) {
		e.expect("put k/b 1", "OK")
		old := e.revisionOf("put k/a 2")
		e.expect("put k/b 3 --prev-kv", "OK k/b 1")
		e.expect("get k/b", "k/b 3")
		e.expect("get k/b --consistency s --print-value-only", "3")
		e.expect("get k/ --prefix", "k/a 2 k/b 3")
		e.expect(fmt.Sprintf("get k/ --prefix --rev %d", old), "k/a 2 k/b 1")
		e.expect("get k/ --prefix --sort-by CREATE --keys-only", "k/b k/a")
		e.expect("get k/a k/c --order DESCEND --limit 1", "k/b 3")
		e.expect("get k/b --from-key", "k/b 3")
		e.expect("del k/ --prefix --prev-kv", "2 k/a 2 k/b 3")
		e.expect("del k/a", "0")
		e.expect("get k/ --prefix", "")
	})
	run("txn", func(t *testing.T, e etcdctl) {
		const create = "create(\"t\") = \"0\"\n\nput t 1\nget t\n\nget t\ndel t\n\n"
		equal(t, "the first txn", e.pipe(create, "txn"), "SUCCESS OK t 1")
		equal(t, "the second txn", e.pipe(create, "txn"), "FAILURE t 1 1")
	})
	run("watch and compaction", func(t *testing.T, e etcdctl) {
		first := e.revisionOf("put w/a 1")
		next, _ := e.follow(fmt.Sprintf("watch w/ --prefix --prev-kv --rev %d", first))
		equal(t, "the past event", next(3), "PUT w/a 1")
		last := e.revisionOf("del w/a")
		equal(t, "the live event", next(5), "DELETE w/a 1 w/a")
		e.expect(fmt.Sprintf("compaction %d --physical", last), fmt.Sprintf("compacted revision %d", last))
		e.fails(fmt.Sprintf("get w/a --rev %d", first), "required revision has been compacted")
		e.fails(fmt.Sprintf("watch w/a --rev %d", first), "required revision has been compacted")
	})
	run("lease", func(t *testing.T, e etcdctl) {
		id := strings.Fields(e.run("lease grant 600"))[1]
		e.expect("put l 1 --lease "+id, "OK")
		e.expect("lease list", "found 1 leases "+id)
		e.expect("lease keep-alive --once "+id, "lease "+id+" keepalived with TTL(600)")
		left := e.run("lease timetolive --keys " + id)
		if !strings.Contains(left, "granted with TTL(600s)") || !strings.HasSuffix(left, "attached keys([l])") {
			t.Fatal(left)
		}
		e.expect("lease revoke "+id, "lease "+id+" revoked")
		e.expect("get l", "")
		e.expect("lease timetolive "+id, "lease "+id+" already expired")
		e.fails("put l 1 --lease "+id, "requested lease not found")
	})
	run("lock", func(t *testing.T, e etcdctl) {
		e.expect("lock m echo inside", "inside")
		first, release := e.follow("lock m")
		held := first(1)
		second, _ := e.follow("lock m")
		awaitCount(t, client, "m/", 2)
		equal(t, "the holder", strings.Fields(e.run("get m/ --prefix --sort-by CREATE"))[0], held)
		release()
		e.expect("get m/ --prefix --keys-only", second(1))
	})
	run("elect", func(t *testing.T, e etcdctl) {
		first, resign := e.follow("elect e one")
		observed, _ := e.follow("elect e --listen")
		equal(t, "the first leader", observed(2), first(2))
		second, _ := e.follow("elect e two")
		awaitCount(t, client, "e/", 2)
		resign()
		equal(t, "the second leader", observed(2), second(2))
	})
	run("endpoint and member", func(t *testing.T, e etcdctl) {
		for _, flags := range []string{"", " --cluster"} {
			var health []struct{ Health bool }
			must(t, json.Unmarshal([]byte(e.run("-w json endpoint health"+flags)), &health))
			equal(t, "the health", fmt.Sprint(health), "[{true} {true} {true}]")
			status := e.run("-w fields endpoint status" + flags)
			equal(t, "the endpoints", strings.Count(status, `"Endpoint"`), members)
		}
		equal(t, "the leaders", strings.Count(e.run("endpoint status"), ", true, "), 1)
		equal(t, "the members", strings.Count(e.run("member list"), "started"), members)
	})
	run("other calls are refused by name", func(t *testing.T, e etcdctl) {
		if *target == etcd {
			t.Skip("etcd serves them")
		}
		e.fails("defrag", "Defragment")
		e.fails("user list", "UserList")
		e.fails("member remove 1", "MemberRemove")
	})
}
