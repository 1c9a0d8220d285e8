package krita

// This file computes the position of a key: XXH3-64 with seed 0, as the xxHash specification (Yann Collet) defines it.

import (
	"encoding/binary"
	"encoding/hex"
	"math/bits"
	"strings"
)

const (
	prime32a, prime32b, prime32c = 0x9e3779b1, 0x85ebca77, 0xc2b2ae3d
	prime64a, prime64b, prime64c = 0x9e3779b185ebca87, 0xc2b2ae3d27d4eb4f, 0x165667b19e3779f9
	prime64d, prime64e           = 0x85ebca77c2b2ae63, 0x27d4eb2f165667c5
	primeMix1, primeMix2         = 0x165667919e3779f9, 0x9fb21c651e98df25
)

var secret = Must(hex.DecodeString(
	"b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221" +
		"b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8" +
		"a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb" +
		"170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"))

// hashTag returns the text between the first opening brace and the next closing one, or "".
func hashTag(key string) string {
	_, rest, _ := strings.Cut(key, "{")
	if tag, _, ok := strings.Cut(rest, "}"); ok {
		return tag
	}
	return ""
}

func xxh3(text string) uint64 {
	in, n := []byte(text), len(text)
	h := uint64(n) * prime64a
	switch {
	case n == 0:
		return avalancheShort(word(secret, 56) ^ word(secret, 64))
	case n <= 3:
		packed := uint64(in[n-1]) | uint64(n)<<8 | uint64(in[0])<<16 | uint64(in[n/2])<<24
		return avalancheShort(packed ^ halfWord(secret, 0) ^ halfWord(secret, 4))
	case n <= 8:
		h = word(secret, 8) ^ word(secret, 16) ^ (halfWord(in, 0)<<32 | halfWord(in, n-4))
		h = (h ^ bits.RotateLeft64(h, 49) ^ bits.RotateLeft64(h, 24)) * primeMix2
		h = (h ^ (h>>35 + uint64(n))) * primeMix2
		return h ^ h>>28
	case n <= 16:
		low := word(secret, 24) ^ word(secret, 32) ^ word(in, 0)
		high := word(secret, 40) ^ word(secret, 48) ^ word(in, n-8)
		h = uint64(n) + bits.ReverseBytes64(low) + high + fold(low, high)
	case n <= 128:
		for i := range (n + 31) / 32 {
			h += mix(in, 16*i, 32*i) + mix(in, n-16*(i+1), 32*i+16)
		}
	case n <= 240:
		for i := range 8 {
			h += mix(in, 16*i, 16*i)
		}
		h = avalanche(h) + mix(in, n-16, 119)
		for i := 8; i < n/16; i++ {
			h += mix(in, 16*i, 16*(i-8)+3)
		}
	default:
		h += hashStripes(in)
	}
	return avalanche(h)
}

// hashStripes consumes a long input in stripes of 64 bytes, and scrambles its state after every 16.
func hashStripes(in []byte) (h uint64) {
	lanes := [8]uint64{prime32c, prime64a, prime64b, prime64c, prime64d, prime32b, prime64e, prime32a}
	accumulate := func(at, secretAt int) {
		for i := range lanes {
			keyed := word(in, at+8*i) ^ word(secret, secretAt+8*i)
			lanes[i^1] += word(in, at+8*i)
			lanes[i] += (keyed & 0xffffffff) * (keyed >> 32)
		}
	}
	for stripe := range (len(in) - 1) / 64 {
		accumulate(64*stripe, 8*(stripe%16))
		for i := 0; stripe%16 == 15 && i < len(lanes); i++ {
			lanes[i] = (lanes[i] ^ lanes[i]>>47 ^ word(secret, 128+8*i)) * prime32a
		}
	}
	accumulate(len(in)-64, 121)
	for i := 0; i < len(lanes); i += 2 {
		h += fold(lanes[i]^word(secret, 11+8*i), lanes[i+1]^word(secret, 19+8*i))
	}
	return h
}

func word(b []byte, at int) uint64     { return binary.LittleEndian.Uint64(b[at:]) }
func halfWord(b []byte, at int) uint64 { return uint64(binary.LittleEndian.Uint32(b[at:])) }

func mix(in []byte, at, secretAt int) uint64 {
	return fold(word(in, at)^word(secret, secretAt), word(in, at+8)^word(secret, secretAt+8))
}

func fold(a, b uint64) uint64 {
	high, low := bits.Mul64(a, b)
	return high ^ low
}

func avalanche(h uint64) uint64 {
	h = (h ^ h>>37) * primeMix1
	return h ^ h>>32
}

func avalancheShort(h uint64) uint64 {
	h = (h ^ h>>33) * prime64b
	h = (h ^ h>>29) * prime64c
	return h ^ h>>32
}
