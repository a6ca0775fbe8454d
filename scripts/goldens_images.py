#!/usr/bin/env python3
"""Writes tests/golden/vision/pillow.json: one small picture as many encoders and converters write it, and what Pillow
shows for each file, upright and on white. An entry has both in base64, the second as a PNG file; that is null if Pillow
refuses the file. The name of a file that DistKV may refuse begins with "unsupported".

Uses the environment of goldens.py, and Debian's imagemagick, libjpeg-turbo-progs, webp, libtiff-tools and
libimage-exiftool-perl.
"""

import base64
import io
import subprocess
import tempfile
import zlib
from importlib import import_module
from pathlib import Path
from typing import Any, Final

goldens: Any = import_module("goldens")
goldens.enter_environment()
Image, ImageOps, PngImagePlugin = (import_module(f"PIL.{name}") for name in ("Image", "ImageOps", "PngImagePlugin"))

ORIENTATION: Final = 0x0112
XMP: Final = b'<x:xmpmeta xmlns:x="adobe:ns:meta/"><rdf:Description tiff:Orientation="6"/></x:xmpmeta>'

# Each reads in.png, in.ppm, alpha.png, or an earlier file, and writes the file `$out`.
COMMANDS = {
    "magick.bmp": "convert in.png $out",
    "magick-alpha.bmp": "convert alpha.png $out",
    "magick-os2.bmp": "convert in.png BMP2:$out",
    "magick-rle.bmp": "convert in.png -colors 16 -compress RLE BMP3:$out",
    "magick-565.bmp": "convert in.png -define bmp:subtype=RGB565 $out",
    "magick-interlaced.png": "convert in.png -interlace PNG $out",
    "magick-48.png": "convert in.png PNG48:$out",
    "magick-64.png": "convert alpha.png PNG64:$out",
    "magick-8.png": "convert alpha.png PNG8:$out",
    "magick-gamma.png": "convert in.png -set gamma 1.0 $out",
    "magick-interlaced.gif": "convert in.png -interlace GIF $out",
    "magick-offset.gif": "convert in.png -repage 40x30+3+2 $out",
    "magick-cmyk.jpg": "convert in.png -colorspace CMYK $out",
    "magick-cmyk.tiff": "convert in.png -colorspace CMYK $out",
    "magick-16.tiff": "convert in.png -depth 16 $out",
    "magick-planar.tiff": "convert in.png -type TrueColor -interlace Plane $out",
    "magick-big.tiff": "convert in.png -type TrueColor -orient RightTop TIFF64:$out",
    "magick-fax.tiff": "convert in.png -monochrome -compress Group4 $out",
    "magick-pages.tiff": "convert in.png alpha.png -type TrueColor $out",
    "magick-msb.tiff": "convert in.png -type TrueColor -define tiff:endian=msb -orient LeftBottom $out",
    "magick-plain.ppm": "convert in.png -compress None $out",
    "tiffcp-tiled.tiff": "tiffcp -t -w 16 -l 16 RGB.tiff $out",
    "tiffcp-predictor.tiff": "tiffcp -c lzw:2 RGB.tiff $out",
    "tiffcp-jpg-rgb.tiff": "tiffcp -c jpeg:r:95 -r 16 RGB.tiff $out",
    "tiffcp-jpg-ycbcr.tiff": "tiffcp -c jpeg:95 -r 16 RGB.tiff $out",
    "tiffcp-fax3.tiff": "tiffcp -c g3 magick-fax.tiff $out",
    "cjpeg-rgb.jpg": "cjpeg -rgb in.ppm >$out",
    "cjpeg-411.jpg": "cjpeg -sample 4x1 in.ppm >$out",
    "cjpeg-440.jpg": "cjpeg -sample 1x2 in.ppm >$out",
    "cjpeg-restarts.jpg": "cjpeg -restart 1B -progressive in.ppm >$out",
    "cjpeg-arithmetic.jpg": "cjpeg -arithmetic in.ppm >$out",
    "cwebp-lossy.webp": "cwebp -quiet in.png -o $out",
    "cwebp-lossy-alpha.webp": "cwebp -quiet alpha.png -o $out",
    "cwebp-lossy-exif.webp": "cwebp -quiet -metadata all exif6.jpg -o $out",
    "magick-from-jpg.png": "convert exif6.jpg $out",
    "magick-from-jpg-lossy.webp": "convert exif6.jpg $out",
    "magick-from-jpg.tiff": "convert exif6.jpg -compress None $out",
    "exiftool-thumbnail.jpg": "exiftool -q -o $out '-ThumbnailImage<=L.jpg' exif6.jpg",
}
COMMANDS |= {
    f"exiftool-{name}.{kind}": f"cp RGB.{kind} $out && exiftool -q -n {options} $out"
    for kind in ("jpg", "png", "webp", "tiff")
    for name, options in {
        "exif": "-EXIF:Orientation=8",
        "xmp": "-XMP-tiff:Orientation=6",
        "both": "-EXIF:Orientation=3 -XMP-tiff:Orientation=6",
        "xmp-beside-exif": "-EXIF:Software=a -XMP-tiff:Orientation=6",
    }.items()
}
# Pillow reads these, and the decoders that DistKV uses do not.
UNSUPPORTED: Final = {
    *("RGB.avif", "RGB.jp2", "cjpeg-arithmetic.jpg"),
    *("LA.tiff", "P.tiff", "YCbCr.tiff", "tiffcp-fax3.tiff", "tiffcp-jpg-ycbcr.tiff"),
}


def picture() -> Any:
    """No symmetry, and a size that fills no block of a codec."""
    image = Image.new("RGB", (27, 18))
    image.putdata([(9 * x, 14 * y, 240 - 5 * x - 4 * y) for y in range(18) for x in range(27)])
    return image


def saved(image: Any, kind: str, **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, Image.registered_extensions()[f".{kind}"], **{"lossless": True} | options)
    return file.getvalue()


def exif(orientation: int) -> Any:
    tags = Image.Exif()
    tags[ORIENTATION] = orientation
    return tags


def with_chunk_at_end(png: bytes, kind: bytes, data: bytes) -> bytes:
    return png[:-12] + len(data).to_bytes(4) + kind + data + zlib.crc32(kind + data).to_bytes(4) + png[-12:]


def with_text(key: str, text: str, is_compressed: bool, is_international: bool) -> bytes:
    info = PngImagePlugin.PngInfo()
    (info.add_itxt if is_international else info.add_text)(key, text, zip=is_compressed)
    return saved(picture(), "png", pnginfo=info)


def of_pillow() -> dict[str, bytes]:
    image, alpha = picture(), picture()
    alpha.putalpha(image.getchannel("R").point(lambda level: min(255, 2 * level)))
    files = {"in.png": saved(image, "png"), "in.ppm": saved(image, "ppm"), "alpha.png": saved(alpha, "png")}
    for kind, modes in {
        "png": "1 L LA P RGB",
        "jpg": "L RGB CMYK",
        "webp": "RGB RGBA",
        "gif": "L P",
        "bmp": "1 L P RGB RGBA",
        "tiff": "1 L LA P RGB RGBA CMYK YCbCr",
        "ppm": "1 L",
        "qoi": "RGB RGBA",
        "avif": "RGB",
        "jp2": "RGB",
    }.items():
        files |= {
            f"{mode}.{kind}": saved((alpha if "A" in mode else image).convert(mode), kind) for mode in modes.split()
        }
    files |= {
        f"{name}.tiff": saved(image, "tiff", compression=name)
        for name in ("tiff_lzw", "tiff_adobe_deflate", "packbits")
    }
    files |= {f"exif{code}.jpg": saved(image, "jpg", exif=exif(code)) for code in range(10)}
    files |= {f"exif6.{kind}": saved(image, kind, exif=exif(6)) for kind in ("png", "webp", "tiff")}
    files |= {f"xmp6.{kind}": saved(image, kind, xmp=XMP) for kind in ("jpg", "webp")}
    tags, png, jpeg = exif(6).tobytes(), files["RGB.png"], files["RGB.jpg"]
    profile = f"\nexif\n{len(tags):8}\n{tags.hex()}\n"
    files |= {
        "icon.ico": saved(alpha, "ico", sizes=[(16, 16)]),
        "key-color.png": saved(image, "png", transparency=image.getpixel((0, 0))),
        "animated.png": saved(image, "png", save_all=True, append_images=[image.rotate(180)]),
        "stereo.jpg": saved(image, "mpo", save_all=True, append_images=[image.rotate(180)]),
        "exif-at-end.png": with_chunk_at_end(png, b"eXIf", tags[6:]),
        "xmp-at-end.png": with_chunk_at_end(png, b"iTXt", b"XML:com.adobe.xmp\0\0\0\0\0" + XMP),
        "xmp-compressed.png": with_text("XML:com.adobe.xmp", XMP.decode(), True, True),
        "raw-profile.png": with_text("Raw profile type exif", profile, False, False),
        "raw-profile-compressed.png": with_text("Raw profile type exif", profile, True, False),
        "damaged-exif.jpg": saved(image, "jpg", exif=tags[:20]),
        "trailing-bytes.jpg": jpeg + b"a video",
        "trailing-bytes.png": png + b"an archive",
        "without-end.jpg": jpeg[:-2],
        "without-end.png": png[:-12],
    }
    return files


def shown(file: bytes) -> bytes | None:
    try:
        image = ImageOps.exif_transpose(Image.open(io.BytesIO(file))).convert("RGBA")
    except (OSError, SyntaxError, ValueError, IndexError):
        return None
    return saved(
        Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB"), "png", optimize=True
    )


def main() -> None:
    files = of_pillow()
    with tempfile.TemporaryDirectory() as folder:
        for name, file in files.items():
            Path(folder, name).write_bytes(file)
        for name, command in COMMANDS.items():
            subprocess.run(f"out={name}; {command}", shell=True, check=True, cwd=folder)
            files[name] = Path(folder, name).read_bytes()
    whole = [
        "RGB.png",
        "RGB.jpg",
        "cjpeg-restarts.jpg",
        "RGB.webp",
        "P.gif",
        "RGB.bmp",
        "RGB.tiff",
        "in.ppm",
        "RGB.qoi",
    ]
    files |= {f"cut-{name}": files[name][: -len(files[name]) // 20 - 30] for name in whole}
    files["cut-after-thumbnail.jpg"] = files["exiftool-thumbnail.jpg"][:-40]
    entries = {
        f"{'unsupported-' * (name in UNSUPPORTED)}{name}": [
            it and base64.b64encode(it).decode() for it in (file, shown(file))
        ]
        for name, file in files.items()
    }
    goldens.write(goldens.GOLDEN / "vision" / "pillow.json", entries)


if __name__ == "__main__":
    main()
