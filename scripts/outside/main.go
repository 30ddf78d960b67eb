// Checks the proofs of real nodes with golang.org/x/mod/sumdb. scripts/outside-verifier runs it.
//
// That library verifies all signatures, proofs and tiles. This program only knows the leaf format and the REST paths.
package main

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

// chain is the REST path of the data group's Merkle log.
const chain = "/v1/tamperlock/1/"

// receipt is a receipt file (docs/receipts.md).
type receipt struct {
	Checkpoint string
	Keys       []string
	Revision   uint64 `json:",string"`
	Leaf       int64
	Data       []byte
	Path       tlog.RecordProof
}

func main() {
	// Pdeathsig is delivered to the nodes when the thread that started them exits.
	runtime.LockOSThread()
	nodes := cluster{bin: os.Args[1], folder: os.Args[2]}
	defer func() {
		failure := recover()
		if failure != nil {
			nodes.printLogs()
		}
		nodes.stop()
		if failure != nil {
			fmt.Fprintln(os.Stderr, "error:", failure)
			os.Exit(1)
		}
	}()
	nodes.start()
	// Both trees have full tiles and a partial one.
	nodes.nodes[1].write(300)
	file := filepath.Join(nodes.folder, "order.json")
	nodes.cli("put", "order", "one bell", "--receipt", file)
	nodes.nodes[1].write(300)

	var saved receipt
	check(json.Unmarshal(must(os.ReadFile(file)), &saved))
	old := checkReceipt(saved, "order", "one bell")
	// Query a different node from the one that issued the receipt.
	checkHistory(nodes.nodes[2], saved, old)
}

// checkReceipt verifies a receipt offline and returns its tree.
func checkReceipt(saved receipt, key, value string) tlog.Tree {
	tree := must(open([]byte(saved.Checkpoint), saved.Keys))
	checkVerifier("the receipt's signed checkpoint", []byte(saved.Checkpoint), func(text []byte) error {
		_, err := open(text, saved.Keys)
		return err
	})
	checkVerifier("the proof that its leaf is in that tree", saved.Data, func(data []byte) error {
		return tlog.CheckRecord(saved.Path, tree.N, tree.Hash, saved.Leaf, tlog.RecordHash(data))
	})
	checkVerifier("the key, value and revision in that leaf", []byte(value), func(value []byte) error {
		put := binary.BigEndian.AppendUint32([]byte{1}, uint32(len(key)))
		writes := tlog.RecordHash(append(append(put, key...), value...))
		if binary.BigEndian.Uint64(saved.Data[2:]) != saved.Revision || !bytes.Equal(saved.Data[18:], writes[:]) {
			return errors.New("the leaf belongs to a different write")
		}
		return nil
	})
	return tree
}

// checkHistory verifies the current tree with the receipt's keys, and checks that it extends the old tree.
func checkHistory(source node, saved receipt, old tlog.Tree) {
	current := must(open(must(source.request("GET", chain+"checkpoint", "")), saved.Keys))
	var proof struct{ Path tlog.TreeProof }
	source.get(fmt.Sprintf("%sconsistency?from=%d&to=%d", chain, old.N, current.N), &proof)
	checkVerifier(fmt.Sprintf("the proof that the tree of %d entries extends the tree of %d", current.N, old.N), old.Hash[:], func(root []byte) error {
		return tlog.CheckTree(proof.Path, current.N, current.Hash, old.N, *(*tlog.Hash)(root))
	})

	first := tlog.Tile{H: 8, L: 1, N: 0, W: int(current.N / 256)}
	checkVerifier("the same proof, computed from the tiles", must(source.tile(first)), func(data []byte) error {
		hashes := tlog.TileHashReader(current, tiles{source, first, data})
		computed, err := tlog.ProveTree(current.N, old.N, hashes)
		if err == nil && !reflect.DeepEqual(computed, proof.Path) {
			return errors.New("the tiles produce a different proof")
		}
		return err
	})
	checkVerifier("the root, computed from all leaves", source.leaves(current.N), func(leaves []byte) error {
		if rootOf(leaves) != current.Hash {
			return errors.New("the leaves produce a different root")
		}
		return nil
	})
}

// open returns the tree of a checkpoint that a majority of the keys has signed.
func open(signed []byte, keys []string) (tlog.Tree, error) {
	var verifiers []note.Verifier
	for _, key := range keys {
		verifiers = append(verifiers, must(note.NewVerifier(key)))
	}
	opened, err := note.Open(signed, note.VerifierList(verifiers...))
	if err != nil {
		return tlog.Tree{}, err
	}
	if 2*len(opened.Sigs) <= len(keys) {
		return tlog.Tree{}, errors.New("no majority has signed")
	}
	lines := strings.Split(opened.Text, "\n")
	return tlog.Tree{N: must(strconv.ParseInt(lines[1], 10, 64)), Hash: must(tlog.ParseHash(lines[2]))}, nil
}

// checkVerifier checks that verify accepts the input, and rejects it when the fourth byte is changed.
func checkVerifier(what string, input []byte, verify func([]byte) error) {
	if err := verify(input); err != nil {
		panic(fmt.Errorf("%s: %w", what, err))
	}
	changed := append([]byte{}, input...)
	changed[3] ^= 1
	err := verify(changed)
	if err == nil {
		panic(fmt.Errorf("%s: a changed byte is accepted", what))
	}
	fmt.Printf("ok: %s\n    with a changed byte: %v\n", what, err)
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
