package io.krita.client;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.HexFormat;

/** XXH3-64 with seed 0, as the xxHash specification (Yann Collet) defines it. It gives the position of a key. */
final class Xxh3 {
    private static final long PRIME32_1 = 0x9e3779b1L;
    private static final long PRIME64_1 = 0x9e3779b185ebca87L;
    private static final long PRIME64_2 = 0xc2b2ae3d27d4eb4fL;
    private static final long PRIME64_3 = 0x165667b19e3779f9L;
    private static final long PRIME_MIX_2 = 0x9fb21c651e98df25L;
    private static final long LOW_HALF = 0xffffffffL;
    private static final ByteBuffer SECRET = wrap(HexFormat.of().parseHex(
            "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221"
            + "b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
            + "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb"
            + "170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"));

    private Xxh3() {}

    static long hash(byte[] bytes) {
        ByteBuffer in = wrap(bytes);
        int n = bytes.length;
        if (n <= 8) {
            return hashShort(in, n);
        }
        long h = n * PRIME64_1;
        if (n <= 16) {
            long low = SECRET.getLong(24) ^ SECRET.getLong(32) ^ in.getLong(0);
            long high = SECRET.getLong(40) ^ SECRET.getLong(48) ^ in.getLong(n - 8);
            h = n + Long.reverseBytes(low) + high + fold(low, high);
        } else if (n <= 128) {
            for (int i = 0; 32 * i < n; i++) {
                h += mix(in, 16 * i, 32 * i) + mix(in, n - 16 * (i + 1), 32 * i + 16);
            }
        } else if (n <= 240) {
            for (int i = 0; i < 8; i++) {
                h += mix(in, 16 * i, 16 * i);
            }
            h = avalanche(h) + mix(in, n - 16, 119);
            for (int i = 8; i < n / 16; i++) {
                h += mix(in, 16 * i, 16 * (i - 8) + 3);
            }
        } else {
            h += hashStripes(in, n);
        }
        return avalanche(h);
    }

    private static long hashShort(ByteBuffer in, int n) {
        if (n >= 4) {
            long h = SECRET.getLong(8) ^ SECRET.getLong(16) ^ ((long) in.getInt(0) << 32 | in.getInt(n - 4) & LOW_HALF);
            h = (h ^ Long.rotateLeft(h, 49) ^ Long.rotateLeft(h, 24)) * PRIME_MIX_2;
            h = (h ^ (h >>> 35) + n) * PRIME_MIX_2;
            return h ^ h >>> 28;
        }
        long h = SECRET.getLong(56) ^ SECRET.getLong(64);
        if (n > 0) {
            int packed = in.get(n - 1) & 0xff | n << 8 | (in.get(0) & 0xff) << 16 | in.get(n / 2) << 24;
            h = (packed ^ SECRET.getInt(0) ^ SECRET.getInt(4)) & LOW_HALF;
        }
        h = (h ^ h >>> 33) * PRIME64_2;
        h = (h ^ h >>> 29) * PRIME64_3;
        return h ^ h >>> 32;
    }

    /** Consumes a long input in stripes of 64 bytes, and scrambles its state after every 16. */
    private static long hashStripes(ByteBuffer in, int n) {
        long[] lanes = {0xc2b2ae3dL, PRIME64_1, PRIME64_2, PRIME64_3, 0x85ebca77c2b2ae63L, 0x85ebca77L,
            0x27d4eb2f165667c5L, PRIME32_1};
        for (int stripe = 0; stripe < (n - 1) / 64; stripe++) {
            accumulate(lanes, in, 64 * stripe, 8 * (stripe % 16));
            for (int i = 0; stripe % 16 == 15 && i < lanes.length; i++) {
                lanes[i] = (lanes[i] ^ lanes[i] >>> 47 ^ SECRET.getLong(128 + 8 * i)) * PRIME32_1;
            }
        }
        accumulate(lanes, in, n - 64, 121);
        long h = 0;
        for (int i = 0; i < lanes.length; i += 2) {
            h += fold(lanes[i] ^ SECRET.getLong(11 + 8 * i), lanes[i + 1] ^ SECRET.getLong(19 + 8 * i));
        }
        return h;
    }

    private static void accumulate(long[] lanes, ByteBuffer in, int at, int secretAt) {
        for (int i = 0; i < lanes.length; i++) {
            long keyed = in.getLong(at + 8 * i) ^ SECRET.getLong(secretAt + 8 * i);
            lanes[i ^ 1] += in.getLong(at + 8 * i);
            lanes[i] += (keyed & LOW_HALF) * (keyed >>> 32);
        }
    }

    private static long mix(ByteBuffer in, int at, int secretAt) {
        return fold(in.getLong(at) ^ SECRET.getLong(secretAt), in.getLong(at + 8) ^ SECRET.getLong(secretAt + 8));
    }

    /** Combines the halves of the unsigned product. */
    private static long fold(long a, long b) {
        return a * b ^ Math.multiplyHigh(a, b) + (a >> 63 & b) + (b >> 63 & a);
    }

    private static long avalanche(long value) {
        long h = (value ^ value >>> 37) * 0x165667919e3779f9L;
        return h ^ h >>> 32;
    }

    private static ByteBuffer wrap(byte[] bytes) {
        return ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN);
    }
}
