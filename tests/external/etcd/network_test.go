package etcd

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

const nobody = -1

// A network carries the connections between nodes, through one proxy in front of each. While a node
// is isolated, bytes to and from it wait, as they do in TCP when packets are lost.
type network struct {
	t       testing.TB
	mutex   sync.Mutex
	changed *sync.Cond
	nodes   []*process
	// Closed when the nodes are known.
	attached chan struct{}
	isolated int
	// The chunks that had to wait, which shows that a partition took effect.
	delayed int
}

func newNetwork(t testing.TB) *network {
	n := &network{t: t, isolated: nobody, attached: make(chan struct{})}
	n.changed = sync.NewCond(&n.mutex)
	t.Cleanup(func() { n.isolate(nobody) })
	return n
}

func (n *network) attach(nodes []*process) {
	n.nodes = nodes
	close(n.attached)
}

// isolate ends the present partition and begins another. It returns what the former one delayed.
func (n *network) isolate(node int) (delayed int) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.isolated, delayed, n.delayed = node, n.delayed, 0
	n.changed.Broadcast()
	return delayed
}

// proxy returns an address that leads to a node. Its connections wait until the nodes are attached.
func (n *network) proxy(node int) string {
	listener := try(net.Listen("tcp", "127.0.0.1:0")).of(n.t)
	n.t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			go n.carry(caller, node)
		}
	}()
	return listener.Addr().String()
}

func (n *network) carry(caller net.Conn, to int) {
	defer caller.Close()
	<-n.attached
	callee, err := net.Dial("tcp", n.nodes[to].peer)
	if err != nil {
		return
	}
	defer callee.Close()
	from := sync.OnceValue(func() int { return n.nodeThatOpened(caller) })
	// That takes milliseconds, which a partition should not add to all connections at once.
	go from()
	ended := make(chan struct{}, 2)
	forward := func(source, sink net.Conn) {
		defer func() { ended <- struct{}{} }()
		buffer := make([]byte, 64<<10)
		for {
			length, err := source.Read(buffer)
			n.awaitLink(from, to)
			if _, failure := sink.Write(buffer[:length]); err != nil || failure != nil {
				return
			}
		}
	}
	go forward(caller, callee)
	go forward(callee, caller)
	<-ended
}

func (n *network) awaitLink(findCaller func() int, to int) {
	n.mutex.Lock()
	isWhole := n.isolated == nobody
	n.mutex.Unlock()
	if isWhole {
		return
	}
	from := findCaller()
	n.mutex.Lock()
	defer n.mutex.Unlock()
	for n.isolated != nobody && (from == n.isolated) != (to == n.isolated) {
		n.delayed++
		n.changed.Wait()
	}
}

// nodeThatOpened finds the other end of a connection among the nodes' open files. All nodes have
// the same IP address.
func (n *network) nodeThatOpened(conn net.Conn) int {
	port := func(address net.Addr) string { return fmt.Sprintf(":%04X", address.(*net.TCPAddr).Port) }
	table, _ := os.ReadFile("/proc/net/tcp")
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		if len(fields) < 10 || !strings.HasSuffix(fields[1], port(conn.RemoteAddr())) ||
			!strings.HasSuffix(fields[2], port(conn.LocalAddr())) {
			continue
		}
		for i, node := range n.nodes {
			files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", node.pid.Load()))
			for _, file := range files {
				if link, _ := os.Readlink(file); link == "socket:["+fields[9]+"]" {
					return i
				}
			}
		}
	}
	return nobody
}
