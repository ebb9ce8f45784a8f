//! The hashes of Xet: a tree of BLAKE3 hashes over chunks, whose ends depend on their content. See
//! <https://huggingface.co/docs/xet/en/hashing> and <https://huggingface.co/docs/xet/en/chunking>. Pure.

const CHUNK_MIN: usize = 8 << 10;
const CHUNK_MAX: usize = 128 << 10;
/// The start of a chunk, which does not go into the rolling hash.
const SKIPPED: usize = CHUNK_MIN - 65;
/// A chunk ends where the rolling hash has none of these bits.
const END_MASK: u64 = 0xffff << 48;
/// The average, and the most, nodes below a node of the tree.
const BRANCHES: u64 = 4;
const BRANCHES_MAX: usize = 9;

pub(crate) const OF_CHUNK: [u8; 32] = [
    102, 151, 245, 119, 91, 149, 80, 222, 49, 53, 203, 172, 165, 151, 24, 28, 157, 228, 33, 16, 155, 235, 43,
    88, 180, 208, 176, 75, 147, 173, 242, 41,
];
const OF_NODE: [u8; 32] = [
    1, 126, 197, 199, 165, 71, 41, 150, 253, 148, 102, 102, 180, 138, 2, 230, 93, 221, 83, 111, 55, 199, 109,
    210, 248, 99, 82, 230, 74, 83, 113, 63,
];

pub(crate) type Hash = [u8; 32];

/// Four numbers, as Xet writes hashes.
fn words(hash: &Hash) -> [u64; 4] {
    let (words, _) = hash.as_chunks();
    std::array::from_fn(|i| words.get(i).map_or(0, |word| u64::from_le_bytes(*word)))
}

pub(crate) fn text(hash: &Hash) -> String {
    words(hash).iter().map(|word| format!("{word:016x}")).collect()
}

/// The hash of chunks with these hashes and lengths.
pub(crate) fn tree_hash(mut nodes: Vec<(Hash, u64)>) -> Hash {
    while nodes.len() > 1 {
        let mut above = Vec::new();
        let mut rest = nodes.as_slice();
        while !rest.is_empty() {
            let ends = |(hash, _): &(Hash, u64)| words(hash)[3].is_multiple_of(BRANCHES);
            let most = rest.len().min(BRANCHES_MAX);
            let end = (2..most).find(|i| ends(&rest[*i])).map_or(most, |i| i + 1);
            let (group, others) = rest.split_at(end);
            let listed: String =
                group.iter().map(|(hash, len)| format!("{} : {len}\n", text(hash))).collect();
            let hash = blake3::keyed_hash(&OF_NODE, listed.as_bytes()).into();
            above.push((hash, group.iter().map(|(_, len)| len).sum()));
            rest = others;
        }
        nodes = above;
    }
    nodes.first().map_or([0; 32], |(hash, _)| *hash)
}

/// The Xet hash of a file that is being read.
#[derive(Clone)]
pub(crate) struct XetHash {
    chunk_min: usize,
    rolling: u64,
    open: blake3::Hasher,
    chunks: Vec<(Hash, u64)>,
}

impl XetHash {
    /// As the specification and `hf_xet` cut files, and as `huggingface.js` does. That also ends a chunk just
    /// before its least size, so most large files that a browser has uploaded have another hash.
    pub(crate) fn both() -> [Self; 2] {
        let open = blake3::Hasher::new_keyed(&OF_CHUNK);
        [CHUNK_MIN, SKIPPED].map(|chunk_min| Self {
            chunk_min,
            rolling: 0,
            open: open.clone(),
            chunks: Vec::new(),
        })
    }

    pub(crate) fn update(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let end = self.find_end(data);
            let (piece, rest) = data.split_at(end.unwrap_or(data.len()));
            self.open.update(piece);
            if end.is_some() {
                self.end_chunk();
            }
            data = rest;
        }
    }

    /// How many of these bytes complete the open chunk.
    fn find_end(&mut self, data: &[u8]) -> Option<usize> {
        let before = self.open.count() as usize;
        let room = CHUNK_MAX - before;
        let (mut at, end) = (SKIPPED.saturating_sub(before), room.min(data.len()));
        let mut rolling = self.rolling;
        while at < end {
            rolling = (rolling << 1).wrapping_add(GEAR[usize::from(data[at])]);
            at += 1;
            if rolling & END_MASK == 0 && before + at >= self.chunk_min {
                return Some(at);
            }
        }
        self.rolling = rolling;
        (end == room).then_some(end)
    }

    fn end_chunk(&mut self) {
        self.chunks.push((self.open.finalize().into(), self.open.count()));
        self.open.reset();
        self.rolling = 0;
    }

    pub(crate) fn finish(mut self) -> String {
        if self.open.count() > 0 {
            self.end_chunk();
        }
        if self.chunks.is_empty() {
            return text(&[0; 32]);
        }
        text(blake3::keyed_hash(&[0; 32], &tree_hash(self.chunks)).as_bytes())
    }
}

/// What each byte adds to the rolling hash, as the specification has it.
#[rustfmt::skip]
static GEAR: [u64; 256] = [
    0xb088_d3a9_e840_f559, 0x5652_c7f7_39ed_20d6, 0x45b2_8969_8989_72ab, 0x6b0a_89d5_b68e_c777,
    0x368f_573e_8b7a_31b7, 0x1dc6_36dc_e936_d94b, 0x207a_4c4e_5554_d5b6, 0xa474_b346_2823_9acb,
    0x3b06_a83e_1ca3_b912, 0x90e7_8d6c_2f02_baf7, 0xe1c9_2df7_150d_9a8a, 0x8e95_053a_1086_d3ad,
    0x5a2e_f4f1_b83a_0722, 0xa50f_ac94_9f80_7fae, 0x0e73_03eb_80d8_d681, 0x99b0_7edc_1570_ad0f,
    0x689d_2fb5_55fd_3076, 0x0000_5082_119e_a468, 0xc4b0_8306_a88f_cc28, 0x3eb0_678a_f637_4afd,
    0xf19f_87ab_86ad_7436, 0xf212_9fbf_be6b_c736, 0x4811_4957_5c98_a4ed, 0x0000_0106_9547_7bc5,
    0x1fba_3780_1a9c_eacc, 0x3bf0_6fd6_63a4_9b6d, 0x9968_7e97_82e3_874b, 0x79a1_0673_aa50_d8e3,
    0xe4ac_cf9e_6211_f420, 0x2520_e71f_8757_9071, 0x2bd5_d3fd_781a_8a9b, 0x00de_4dcd_dd11_c873,
    0xeaa9_311c_5a87_392f, 0xdb74_8eb6_17bc_40ff, 0xaf57_9a8d_f620_bf6f, 0x86a6_e5da_1b09_c2b1,
    0xcc2f_c30a_c322_a12e, 0x355e_2afe_c1f7_4267, 0x2d99_c8f4_c021_a47b, 0xbade_4b4a_9404_cfc3,
    0xf7b5_1872_1d70_7d69, 0x3286_b658_7bf3_2c20, 0x0000_b688_86af_270c, 0xa115_d6e4_db8a_9079,
    0x484f_7e9c_97b2_e199, 0xccca_7bb7_5713_e301, 0xbf25_84a6_2bb0_f160, 0xade7_e813_625d_bcc8,
    0x0000_7094_0d87_955a, 0x8ae6_9108_139e_626f, 0xbd77_6ad7_2fde_38a2, 0xfb6b_001f_c2fc_c0cf,
    0xc7a4_74b8_e67b_c427, 0xbaf6_f116_10eb_5d58, 0x09cb_1f5b_6de7_70d1, 0xb0b2_19e6_977d_4c47,
    0x00cc_bc38_6ea7_ad4a, 0xcc84_9d0a_df97_3f01, 0x73a3_ef7d_016a_f770, 0xc807_d2d3_86bd_bdfe,
    0x7f2a_c996_6c79_1730, 0xd037_a86b_c6c5_04da, 0xf3f1_7c66_1eaa_609d, 0xaca6_26b0_4daa_e687,
    0x755a_9937_4f4a_5b07, 0x9083_7ee6_5b2c_aede, 0x6ee8_ad93_fd56_0785, 0x0000_d9e1_1053_edd8,
    0x9e06_3bb2_d21c_dbd7, 0x07ab_77f1_2a01_d2b2, 0xec55_0255_e664_1b44, 0x78fb_94a8_449c_14c6,
    0xc751_0e1b_c6c0_f5f5, 0x0000_320b_36e4_cae3, 0x827c_3326_2c8b_1a2d, 0x1467_5f0b_48ea_4144,
    0x267b_d3a6_498d_eceb, 0xf191_6ff9_82f5_035e, 0x8622_1b7f_f434_fb88, 0x9dbe_cee7_386f_49d8,
    0xea58_f8ca_c80f_8f4a, 0x008d_1986_92fc_64d8, 0x6d38_704f_babf_9a36, 0xe032_cb07_d1e7_be4c,
    0x228d_21f6_ad45_0890, 0x635c_b1bf_c025_89a5, 0x4620_a173_9ca2_ce71, 0xa7e7_dfe3_aae5_fb58,
    0x0c10_ca93_2b3c_0deb, 0x2727_fee8_84af_ed7b, 0xa2df_1c6d_f9e2_ab1f, 0x4dcd_d1ac_0774_f523,
    0x0000_70ff_ad33_e24e, 0xa2ac_e87b_c597_7816, 0x9892_275a_b428_6049, 0xc286_1181_ddf1_8959,
    0xbb99_72a0_4248_3e19, 0xef70_cd37_6651_3078, 0x0000_0513_abfc_9864, 0xc058_b618_58c9_4083,
    0x09e8_5085_9725_e0de, 0x9197_fb3b_f83e_7d94, 0x7e1e_626d_12b6_4bce, 0x520c_5450_7f7b_57d1,
    0xbee1_7971_74e2_2416, 0x6fd9_ac32_22e9_5587, 0x0023_957c_9adf_bf3e, 0xa01c_7d7e_234b_be15,
    0xaba2_c758_b8a3_8cbb, 0x0d1f_a0ce_ec3e_2b30, 0x0bb6_a58b_7e60_b991, 0x4333_dd5b_9fa2_6635,
    0xc2fd_3b7d_4001_c1a3, 0xfb41_8024_5473_1127, 0x65a5_6185_a50d_18cb, 0xf67a_02bd_8784_b54f,
    0x696f_11dd_67e6_5063, 0x0000_2022_fca8_14ab, 0x8cd6_be91_2db9_d852, 0x6951_89b6_e9ae_8a57,
    0xee94_53b5_0ada_0c28, 0xd8fc_5ea9_1a78_845e, 0xab86_bf19_1a4a_a767, 0x0000_c6b5_c864_15e5,
    0x2673_1017_8e08_a22e, 0xed2d_101b_078b_ca25, 0x3b41_ed84_b226_a8fb, 0x13e6_2212_0f28_dc06,
    0xa315_f5eb_fb70_6d26, 0x8816_c34e_3301_bace, 0xe939_5b9c_bb71_fdae, 0x002c_e920_2e72_1648,
    0x4283_db1d_2bb3_c91c, 0xd77d_461a_d2b1_a6a5, 0xe2ec_17e4_6eeb_866b, 0xb8e0_be40_39fb_c47c,
    0xdea1_60c4_d529_9d04, 0x7eec_86c8_d28c_3634, 0x2119_ad12_9f98_a399, 0xa6cc_f46b_61a2_83ef,
    0x2c52_cede_f658_c617, 0x2db4_8711_69ac_dd83, 0x0000_f0d6_f39e_cbe9, 0x3dd5_d8c9_8d2f_9489,
    0x8a18_72a2_2b01_f584, 0xf282_a4c4_0e7b_3cf2, 0x8020_ec2c_cb1b_a196, 0x6693_b6e0_9e59_e313,
    0x0000_ce19_cc7c_83eb, 0x20cb_5735_f647_9c3b, 0x762e_bf37_59d7_5a5b, 0x207b_fe82_3d69_3975,
    0xd77d_c112_339c_d9d5, 0x9ba7_8342_8462_7d03, 0x217d_c513_e95f_51e9, 0xb27b_1a29_fc5e_7816,
    0x00d5_cd98_31bb_662d, 0x71e3_9b80_6d75_734c, 0x7e57_2af0_06fb_1a23, 0xa273_4f2f_6ae9_1f85,
    0xbf82_c6b5_022c_ddf2, 0x5c3b_eac6_0761_a0de, 0xcdc8_93bb_4741_6998, 0x6d10_8561_5c18_7e01,
    0x77f8_ae30_ac27_7c5d, 0x917c_6b81_122a_2c91, 0x5b75_b699_add1_6967, 0x0000_cf6a_e79a_069b,
    0xf3c4_0afa_60de_1104, 0x2063_127a_a591_67c3, 0x621d_e622_69d1_894d, 0xd188_ac1d_e62b_4726,
    0x1070_36e2_154b_673c, 0x0000_b85f_2855_3a1d, 0xf2ef_4e4c_1823_6f3d, 0xd9d6_de66_11b9_f602,
    0xa1fc_7955_fb47_911c, 0xeb85_fd03_2f29_8dbd, 0xbe27_502f_b3be_fae1, 0xe303_4251_c4cd_661e,
    0x4413_64d3_5407_1836, 0x0082_b36c_75f2_983e, 0xb145_9103_16fa_66f0, 0x021c_069c_9847_caf7,
    0x2910_dfc7_5a4b_5221, 0x735b_353e_1c57_a8b5, 0xce44_312c_e98e_d96c, 0xbc94_2e45_06bd_fa65,
    0xf050_86a7_1257_941b, 0xfec3_b215_d351_cead, 0x00ae_1055_e014_4202, 0xf54b_4084_6f42_e454,
    0x0000_7fd9_c8bc_bcc8, 0xbfbd_9ef3_17de_9bfe, 0xa804_302f_f285_4e12, 0x39ce_4957_a5e5_d8d4,
    0xffb9_e2a4_5637_ba84, 0x55b9_ad1d_9ea0_818b, 0x0000_8acb_f319_178a, 0x48e2_bfc8_d0fb_fb38,
    0x8be3_9841_e848_b5e8, 0x0e27_1216_0696_a08b, 0xd510_96e8_4b44_242a, 0x1101_ba17_6792_e13a,
    0xc22e_770f_4531_689d, 0x1689_eff2_72bb_c56c, 0x00a9_2a19_7f56_50ec, 0xbc76_5990_bda1_784e,
    0xc614_41e3_92fc_b8ae, 0x07e1_3a2c_ed31_e4a0, 0x92cb_e984_234e_9d4d, 0x8f4f_f572_bb7d_8ac5,
    0x0b96_70c0_0b96_3bd0, 0x6295_5a58_1a03_eb01, 0x645f_83e5_ea00_0254, 0x41fc_e516_cd88_f299,
    0xbbda_9748_da7a_98cf, 0x0000_aab2_fe48_45fa, 0x1976_1b06_9bf5_6555, 0x8b8f_5e83_43b6_ad56,
    0x3e5d_1cfd_1448_21d9, 0xec5c_1e2c_a2b0_cd8f, 0xfaf7_e0fe_a7fb_b57f, 0x0000_00d3_ba12_961b,
    0xda3f_9017_8401_b18e, 0x70ff_906d_e33a_5feb, 0x0527_d5a7_c069_70e7, 0x22d8_e773_607c_13e9,
    0xc9ab_70df_643c_3bac, 0xeda4_c6dc_8abe_12e3, 0xecef_1f41_0033_e78a, 0x0024_c2b2_74ac_72cb,
    0x0674_0d95_4fa9_00b4, 0x1d7a_299b_323d_6304, 0xb3c3_7cb2_98cb_ead5, 0xc986_e3c7_6178_739b,
    0x9fab_ea36_4b46_f58a, 0x6da2_14c5_af85_cc56, 0x17a4_3ed8_b7a3_8f84, 0x6ecc_ec51_1d9a_dbeb,
    0xf9ca_b309_1333_5afb, 0x4a5e_60c5_f415_eed2, 0x0000_6967_5036_72b4, 0x9da5_1d12_1454_bb87,
    0x8432_1e13_b9bb_c816, 0xfb3d_6fb6_ab2f_dd8d, 0x6030_5eed_8e16_0a8d, 0xcbbf_4b14_e994_6ce8,
    0x0000_4f63_381b_10c3, 0x07d5_b781_6fcc_4e10, 0xe5a5_3672_6a6a_8155, 0x57af_b234_47a0_7fdd,
    0x18f3_46f7_abc9_d394, 0x636d_c655_d61a_d33d, 0xcc8b_ab49_39f7_f3f6, 0x63c7_a906_c1dd_187b,
];

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(content: &[u8], piece: usize) -> [String; 2] {
        XetHash::both().map(|mut hash| {
            content.chunks(piece).for_each(|piece| hash.update(piece));
            hash.finish()
        })
    }

    #[test]
    fn hashes_are_those_of_hf_xet() {
        let next = |state: &u64| {
            Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
        };
        let random = std::iter::successors(next(&1), next).map(|state| (state >> 56) as u8);
        let long = Vec::from_iter(random.take(1 << 20).chain(vec![0; 300_000]));
        // From `hf_xet.hash_files`.
        for piece in [1_000, 1 << 20] {
            assert_eq!(
                hashes(&long, piece)[0],
                "20384f22639716e9aec3723dff06701132e249c34f60a16d3fadebe26d0e2651"
            );
        }
        assert_eq!(
            hashes(b"hello", 2)[0],
            "48a3213a086cad271381aafe47232eb5df291a963cebbfec071972eff45eb422"
        );
        assert_eq!(hashes(b"", 1)[0], "0".repeat(64));
    }

    #[test]
    fn only_browsers_end_a_chunk_before_its_least_size() {
        let end = "e11c3d2e7fb2abb97bf8164033a5bc9f20535e539385f13df3b6708a1dc88cae\
                   9a601a9af094fc946539b9c65a85830e8818bb17ebc8f52d63737b57863a0576";
        let end = data_encoding::HEXLOWER.decode(end.as_bytes()).unwrap();
        let ending_at = |len: usize| hashes(&[vec![0; len - 64], end.clone(), vec![0; 100]].concat(), 999);
        let [specified, of_browser] = ending_at(CHUNK_MIN - 1);
        assert_eq!(specified, "40539cf509ca6bc100769a5805a8c99c041dc787cd66e1619a37f15a2df7a560");
        assert_ne!(specified, of_browser);
        assert_eq!(
            ending_at(CHUNK_MIN),
            ["86816060c0d5aedc8f476b1ec70ee53115a02bc12b104cfe7dfbf757a499c587"; 2]
        );
    }
}
